"""twemproxy with several connections to one server, so that a request may overtake an earlier one."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from redbolt.local import LocalNode
from tests.support.clients import eventually
from tests.support.twemproxy import HOST, is_listening

__all__ = ["PROGRAM", "reordering_proxy"]

PROGRAM = shutil.which("nutcracker") or shutil.which("/usr/sbin/nutcracker")
_CONFIG = """\
stock:
  listen: {host}:{port}
  redis: true
  server_connections: 4
  timeout: 250
  servers:
   - {host}:{server_port}:1
"""


@contextmanager
def reordering_proxy(node: LocalNode) -> Iterator[tuple[str, int]]:
    """Start twemproxy, and yield its address. It replies with an error if the server takes over 250 ms."""
    assert PROGRAM is not None, "nutcracker is not installed"
    with socket.create_server((HOST, 0)) as first, socket.create_server((HOST, 0)) as second:
        port, stats_port = (each.getsockname()[1] for each in (first, second))

    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "proxy.yml")
        config.write_text(_CONFIG.format(host=HOST, port=port, server_port=node.port))
        argv = [PROGRAM, "-c", str(config), "-a", HOST, "-s", str(stats_port)]
        with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as proxy:
            try:
                eventually(lambda: is_listening(port), 60, "twemproxy listens")
                yield HOST, port
            finally:
                proxy.kill()
