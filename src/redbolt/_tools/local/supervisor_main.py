"""The process that owns the servers of ``redbolt.local`` and removes them when the parent has ended.

The supervisor runs standalone, in its own session, and imports only modules that load quickly. It reads one
JSON request per line from a socket and replies with one line. When the stream ends, the parent has closed its
nodes or has died, so the supervisor kills all servers and removes their folder. The servers are the
supervisor's children, so it can clean up even a server that has only just started.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import time
from typing import Any

# Seconds between checks that the parent is alive. Waiting for the stream to close is not enough, because a
# child that C code forked may keep it open.
PARENT_CHECK_INTERVAL = 1.0


class Server:
    """One server process: a child of this process and the leader of a process group."""

    def __init__(self, argv: list[str], log: str) -> None:
        output = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        self.pid = os.posix_spawn(
            argv[0],
            argv,
            os.environ,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, log, output, 0o600),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setpgroup=0,
            setsigmask=(),
            setsigdef=(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE),
        )
        self.alive = True
        self.paused = False

    def read_state_change(self, options: int) -> bool:
        """Read one process state change with waitpid. Return False if there was none, or if the server has
        exited.
        """
        if not self.alive:
            return False
        pid, status = os.waitpid(self.pid, options)
        if pid == 0:
            return False
        if os.WIFSTOPPED(status):
            self.paused = True
        elif os.WIFCONTINUED(status):
            self.paused = False
        else:
            self.alive = False
        return self.alive

    def refresh(self) -> None:
        """Update `alive` and `paused` from all pending process state changes."""
        while self.read_state_change(os.WNOHANG | os.WUNTRACED | os.WCONTINUED):
            pass

    def pause(self) -> None:
        self.refresh()
        if self.alive and not self.paused:
            os.kill(self.pid, signal.SIGSTOP)
            self.read_state_change(os.WUNTRACED)

    def resume(self) -> None:
        self.refresh()
        if self.alive:
            os.kill(self.pid, signal.SIGCONT)

    def kill(self) -> None:
        self.refresh()
        if self.alive:
            # Kill the group: a server that rewrites its AOF has a child that writes to the folder.
            os.killpg(self.pid, signal.SIGKILL)
        while self.alive:
            self.read_state_change(0)


class Supervisor:
    """Executes the requests of one parent."""

    def __init__(self, stream: int, parent: int) -> None:
        self.stream = stream
        self.parent = parent
        self.folder = ""
        self.servers: dict[int, Server] = {}
        self.reservations: list[socket.socket] = []

    def serve(self) -> None:
        """Reply to requests until the stream ends or the parent has ended."""
        pending = b""
        while True:
            readable, _, _ = select.select([self.stream], [], [], PARENT_CHECK_INTERVAL)
            if os.getppid() != self.parent:
                return
            if not readable:
                continue
            data = os.read(self.stream, 65536)
            if not data:
                return
            *lines, pending = (pending + data).split(b"\n")
            for line in lines:
                self.reply(json.loads(line))

    def reply(self, request: dict[str, Any]) -> None:
        try:
            result = self.execute(request)
        except OSError as error:
            result = {"error": str(error)}
        os.write(self.stream, json.dumps({"id": request["id"], **result}).encode() + b"\n")

    def execute(self, request: dict[str, Any]) -> dict[str, Any]:
        action = request["do"]
        index = request["node"]
        if action == "open":
            os.mkdir(request["folder"], 0o700)
            self.folder = request["folder"]
            return {}
        if action == "start":
            if index in self.servers and self.servers[index].alive:
                raise OSError(f"process {self.servers[index].pid} is still running")
            for host, port in request["addresses"]:
                self.reserve(host, port)
            self.servers[index] = Server(request["argv"], request["log"])
        server = self.servers[index]
        if action == "pause":
            server.pause()
        elif action == "resume":
            server.resume()
        elif action == "kill":
            server.kill()
        server.refresh()
        return {"pid": server.pid, "alive": server.alive}

    def reserve(self, host: str, port: int) -> None:
        """Mark a TCP port as taken, also while its server is killed, by binding the same UDP port.

        Otherwise the servers of a parallel test could take the port, and answer in place of the dead one.
        """
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind((host, port))
        except OSError:  # it is already reserved, as for a restart
            reservation.close()
        else:
            self.reservations.append(reservation)

    def clean_up(self) -> None:
        for server in self.servers.values():
            server.kill()
        for reservation in self.reservations:
            reservation.close()
        if self.folder:
            remove_folder(self.folder)


def remove_folder(folder: str) -> None:
    """Remove the folder. Retry if a child of a server is still writing to it."""
    from shutil import rmtree  # imported lazily, because it is slow to load

    for attempt in range(10):
        rmtree(folder, ignore_errors=True)
        if not os.path.exists(folder):
            return
        time.sleep(0.01 * attempt)


def exit_on_signal(signum: int, frame: object) -> None:
    raise SystemExit(0)


def main(stream: int, parent: int) -> None:
    """Serve requests, and clean up at the end, also after an error or a signal."""
    os.set_inheritable(stream, False)
    exit_signals = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    for signum in exit_signals:
        signal.signal(signum, exit_on_signal)
    supervisor = Supervisor(stream, parent)
    try:
        supervisor.serve()
    finally:
        for signum in exit_signals:
            signal.signal(signum, signal.SIG_IGN)
        supervisor.clean_up()
