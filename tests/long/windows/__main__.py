"""Run ``checks.py`` on Windows, against the installed redbolt, with Redis servers in WSL.

    python -m tests.long.windows [arguments for pytest]

The default distribution of WSL needs ``redis-server``.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

PORTS = 7001, 7002, 7003
CHECKS = Path(__file__).with_name("checks.py")


@contextmanager
def server(port: int) -> Iterator[str]:
    """Run a server, and yield its URL once it answers. WSL forwards the port to Windows."""
    options = "--port", str(port), "--bind", "127.0.0.1"
    command = "wsl", "--user", "root", "--cd", "/tmp", "--exec", "redis-server", *options
    client = redis.Redis("127.0.0.1", port, retry=Retry(ConstantBackoff(0.5), retries=120))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL), client:
        client.ping()
        try:
            yield f"redis://127.0.0.1:{port}"
        finally:
            client.set_retry(Retry(ConstantBackoff(0), retries=0))  # SHUTDOWN closes the connection
            client.shutdown(nosave=True)


def main() -> int:
    with ExitStack() as servers:
        urls = [servers.enter_context(server(port)) for port in PORTS]
        # The suite's conftest.py needs POSIX.
        command = sys.executable, "-m", "pytest", "--noconftest", "--timeout=120", CHECKS, *sys.argv[1:]
        return subprocess.call(command, cwd=CHECKS.parent, env=os.environ | {"SERVERS": " ".join(urls)})


if __name__ == "__main__":
    sys.exit(main())
