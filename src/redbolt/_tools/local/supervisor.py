"""The client of the supervisor process (``supervisor_main.py``), which owns the servers of ``local.py``."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterable
from typing import Any
lazy from tempfile import gettempdir

from redbolt._base import process as _process
from redbolt._tools.local.server_program import server_environment

# The maximum length of a unix socket path, in bytes. sun_path holds 104 bytes on macOS, and 108 on Linux.
_MAX_SOCKET_PATH_BYTES = 100
# Import the supervisor instead of running it as a script, so that it also works from a zip archive.
_BOOTSTRAP_CODE = (
    "import sys; sys.path.append(sys.argv[1]);"
    " import supervisor_main; supervisor_main.main(*map(int, sys.argv[2:]))"
)


class Supervisor:
    """Starts the supervisor process, sends it requests, and ends it by closing the stream.

    ``folder`` contains the servers' files. It is removed when the supervisor ends.
    """

    def __init__(self) -> None:
        name = f"redbolt-{os.urandom(6).hex()}"
        folder = os.path.join(gettempdir(), name)
        if len(os.fsencode(folder)) > _MAX_SOCKET_PATH_BYTES - len("/999.sock"):
            folder = f"/tmp/{name}"
        self.folder = folder
        self._owner_pid = os.getpid()
        self._lock = threading.Lock()
        self._last_request_id = 0
        self._read_buffer = b""
        self._stream, child_socket = socket.socketpair()
        _supervisors.add(self)
        self._stream.settimeout(30)
        arguments = [os.path.dirname(__file__), str(child_socket.fileno()), str(os.getpid())]
        try:
            with child_socket:
                self._process = subprocess.Popen(
                    [sys.executable, "-I", "-S", "-B", "-c", _BOOTSTRAP_CODE, *arguments],
                    pass_fds=[child_socket.fileno()],
                    env=server_environment(),
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,  # Ctrl-C goes only to the parent, which then ends the supervisor
                )
        except BaseException:
            self._stream.close()
            raise
        try:
            self.request("open", folder=self.folder)
        except BaseException:
            self.close()
            raise

    def request(self, action: str, node: int | None = None, **details: object) -> dict[str, Any]:
        """Send one request and return its reply."""
        if os.getpid() != self._owner_pid:
            raise RuntimeError("local servers can be controlled only by the process that started them")
        with self._lock:
            self._last_request_id += 1
            request = {"id": self._last_request_id, "do": action, "node": node, **details}
            try:
                self._stream.sendall(json.dumps(request).encode() + b"\n")
                reply = self._read()
                while reply["id"] != request["id"]:  # skip replies to requests that a signal interrupted
                    reply = self._read()
            except OSError as error:
                raise RuntimeError(f"these servers are closed, or their supervisor died: {error}") from error
        if "error" in reply:
            raise RuntimeError(f"cannot {action} {self.folder} (node {node}): {reply['error']}")
        return reply

    def _read(self) -> dict[str, Any]:
        while b"\n" not in self._read_buffer:
            data = self._stream.recv(65536)
            if not data:
                raise ConnectionError("end of stream")
            self._read_buffer += data
        line, _, self._read_buffer = self._read_buffer.partition(b"\n")
        reply: dict[str, Any] = json.loads(line)
        return reply

    def close(self, pids: Iterable[int] = ()) -> None:
        """End the supervisor and all servers. If the supervisor was killed, kill the servers by ``pids``."""
        if os.getpid() != self._owner_pid:
            return
        self._stream.close()
        try:
            code = self._process.wait(30)
        except subprocess.TimeoutExpired:
            self._process.kill()
            code = self._process.wait()
        if code == 0:
            return
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        shutil.rmtree(self.folder, ignore_errors=True)

    def abandon(self) -> None:
        """Close the stream in a forked child. Otherwise the supervisor would not notice the parent's end."""
        self._stream.close()
        # `_process` is not set yet during the fork that starts the supervisor itself.
        process = getattr(self, "_process", None)
        if process is not None:
            # The supervisor is not this process's child. Mark it as finished to avoid a ResourceWarning.
            process.returncode = 0


_supervisors: weakref.WeakSet[Supervisor] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for supervisor in list(_supervisors):
        supervisor.abandon()


_process.on_fork(_after_fork_in_child)
