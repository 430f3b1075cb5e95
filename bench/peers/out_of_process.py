"""Benchmark rows for other libraries (peers) that run in their own environments and processes."""

from __future__ import annotations

import json
import os
import select
import subprocess
import tempfile
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from redis.connection import parse_url

from bench.harness import environments
from bench.harness.environments import Unavailable
from bench.harness.runner import LEASE_MS, Slice

__all__ = ["LIMITERS", "PEERS", "Peer", "Process", "Worker"]

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
START_TIMEOUT = 30.0
REPLY_TIMEOUT = 30.0
"""How many seconds to wait for a worker's reply beyond the planned measurement time."""


class Process:
    """A worker process controlled by JSON lines. It replies to the first line with its package versions.

    `copy_affinity` pins the worker to the cores of this process, so that it is comparable with in-process
    rows.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        urls: Sequence[str],
        env: Mapping[str, str] | None = None,
        **config: Any,
    ) -> None:
        self.name = name
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115
        self._cores: set[int] = set()
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._stderr,
                env={**os.environ, **(env or {})},
                bufsize=0,
            )
        except OSError as error:
            self._stderr.close()
            raise Unavailable(f"cannot start the worker: {error}") from None
        try:
            self.send({"nodes": [{"url": url, **_address(url)} for url in urls], **config})
            first_reply = self.receive(START_TIMEOUT)
        except RuntimeError as error:
            self.close()
            raise Unavailable(f"the worker failed during startup: {str(error).splitlines()[-1]}") from None
        except BaseException:
            self.close()
            raise
        if "missing" in first_reply:
            self.close()
            raise ImportError(first_reply["missing"])
        self.versions: str = first_reply["versions"]

    def copy_affinity(self) -> None:
        """Pin all threads of the worker to the cores of this process."""
        if not hasattr(os, "sched_getaffinity"):
            return
        cores = os.sched_getaffinity(0)
        if cores == self._cores:
            return
        for thread in os.listdir(f"/proc/{self._process.pid}/task"):
            try:
                os.sched_setaffinity(int(thread), cores)
            except ProcessLookupError:
                continue  # the thread has exited; new threads inherit the CPU affinity
        self._cores = cores

    def send(self, request: Mapping[str, Any]) -> None:
        """Send a request to the worker as one line of JSON."""
        assert self._process.stdin
        line = json.dumps(request).encode() + b"\n"
        try:
            self._process.stdin.write(line)
        except BrokenPipeError:
            raise self._worker_error("has exited") from None

    def receive(self, timeout: float) -> Any:
        """Read and decode the worker's next reply, with a timeout of ``timeout`` seconds.

        Raises:
            RuntimeError: there is no valid answer; the text contains the error output of the process.
        """
        reply = self._read_reply(timeout)
        try:
            return json.loads(reply)
        except ValueError:
            raise self._worker_error(f"sent invalid JSON: {reply[:80]!r}") from None

    @property
    def output_fd(self) -> int:
        """The file descriptor from which the worker's replies are read."""
        assert self._process.stdout
        return self._process.stdout.fileno()

    def _read_reply(self, timeout: float) -> bytes:
        out = self.output_fd
        deadline = time.monotonic() + timeout
        reply = bytearray()
        while not reply.endswith(b"\n"):
            if not select.select([out], [], [], max(deadline - time.monotonic(), 0))[0]:
                raise self._worker_error(f"did not answer for {timeout:.0f} s")
            part = os.read(out, 1 << 20)
            if not part:
                raise self._worker_error("has exited")
            reply += part
        return bytes(reply)

    def _worker_error(self, problem: str) -> RuntimeError:
        """Return an exception that describes the worker's failure and includes the end of its stderr."""
        self._stderr.seek(0)
        stderr_lines = self._stderr.read().decode(errors="replace").split("\n")
        return RuntimeError(
            "\n".join([f"the worker of {self.name} {problem}", *filter(str.strip, stderr_lines[-12:])])
        )

    def close(self) -> None:
        """Close the worker's input, and kill it if it does not exit."""
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.close()
        try:
            self._process.wait(2)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()
        self._stderr.close()


class Worker(Process):
    """A row whose cycles run in another process; worker.py describes the protocol."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        urls: Sequence[str],
        key: str,
        env: Mapping[str, str] | None = None,
        reply_timeout: float = REPLY_TIMEOUT,
        **config: Any,
    ) -> None:
        self._reply_timeout = reply_timeout
        super().__init__(name, command, urls, env, key=key, lease_ms=LEASE_MS, **config)

    def run(self, seconds: float, limit: int) -> Slice:
        """Run cycles for ``seconds``, at most ``limit`` of them."""
        self.copy_affinity()
        self.send({"seconds": seconds, "limit": limit})
        reply = self.receive(seconds + self._reply_timeout)
        return Slice(
            array("q", reply["took_ns"]), reply["rate"], reply.get("failed", 0), reply.get("cause", "")
        )


def _address(url: str) -> dict[str, Any]:
    """Split a URL into connection parameters, for workers that do not have redis-py to parse it."""
    parts = parse_url(url)
    names = ("host", "port", "path", "db", "username", "password")
    return {name: parts[name] for name in names if name in parts}


@dataclass(frozen=True)
class Peer:
    """A library that redbolt is compared with. It runs in its own environment."""

    name: str
    is_multi_node: bool
    """True if the library is compared with RedLock, False if with Lock."""
    command: Callable[[], tuple[Sequence[str], Mapping[str, str]]]
    """Installs the library if needed, and returns the worker's command line and environment variables."""

    def row(self, urls: Sequence[str], key: str) -> Worker:
        """Start this library's worker process. Raise `Unavailable` if it cannot run on this machine."""
        command, env = self.command()
        return Worker(self.name, command, urls, key, env)


def _python_peer(name: str, package: str, is_multi_node: bool) -> Peer:
    def command() -> tuple[Sequence[str], Mapping[str, str]]:
        interpreter = environments.python(package)
        return [str(interpreter), "-P", str(HERE / "worker.py"), package], {"PYTHONPATH": str(ROOT)}

    return Peer(name, is_multi_node, command)


def _node_command() -> tuple[Sequence[str], Mapping[str, str]]:
    modules = environments.node_modules("node-redlock")
    return ["node", str(HERE / "worker.js")], {"NODE_PATH": str(modules)}


PEERS = (
    _python_peer("python-redis-lock", "python-redis-lock", is_multi_node=False),
    _python_peer("valkey-glide-sync", "valkey-glide-sync", is_multi_node=False),
    _python_peer("redlock-ng", "redlock-ng", is_multi_node=True),
    _python_peer("pottery Redlock", "pottery", is_multi_node=True),
    Peer("node redlock", True, _node_command),
)
LIMITERS = (
    _python_peer("limits, moving window", "limits", is_multi_node=False),
    _python_peer("pyrate-limiter, RedisBucket", "pyrate-limiter", is_multi_node=False),
    _python_peer("throttled-py, GCRA", "throttled-py", is_multi_node=False),
)
