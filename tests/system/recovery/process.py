"""Starts `program.py`, sends it commands, and records its reports."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.support import forked
from tests.support.timing_checks import TimingFailure

ROOT = Path(__file__).parents[3]
REPORT_TIMEOUT = 90  # seconds; longer than any deadline of a call
ENVIRONMENT = {
    "EVENTLET_NO_GREENDNS": "yes",  # eventlet's resolver would query DNS for the test's host name
    "PYTHONFAULTHANDLER": "1",
    "PYTHONWARNINGS": "ignore",
    # Without cached bytecode, compiling would take most of these tests' CPU time.
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONPYCACHEPREFIX": str(ROOT / "build" / "bytecode"),
}


@dataclass(eq=False)
class Use:
    """One call, by a thread or task of its own. Its times are by ``time.monotonic()``, which processes share.

    Attributes:
        wait: the ``blocking_timeout``; 0 for a call that does not wait.
        stays: whether the caller holds the lock until `Process.leave` is called.
        retries_acquire: whether the caller retries until it has acquired the lock.
        repeats_release: whether the caller retries a failed release.
        forks: whether the call runs in a forked child.
        entered, leaving: the caller held the lock between these times.
        renewed, lost: when the caller last saw a renewal, and when it found its lease lost.
        unconfirmed: the start of the last release that failed and was retried.
    """

    id: int
    name: str
    wait: float = 0
    stays: bool = False
    retries_acquire: bool = False
    repeats_release: bool = False
    forks: bool = False
    began: float | None = field(default=None, init=False)
    entered: float | None = field(default=None, init=False)
    renewed: float | None = field(default=None, init=False)
    lost: float | None = field(default=None, init=False)
    leaving: float | None = field(default=None, init=False)
    unconfirmed: float | None = field(default=None, init=False)
    ended: float | None = field(default=None, init=False)
    error: str | None = field(default=None, init=False)

    @property
    def has_succeeded(self):
        return self.entered is not None and self.error is None


class Process:
    """Runs the program during a ``with`` block. ``on_end`` is called with each use that ends."""

    def __init__(self, python, arguments, environment, log):
        self.uses, self.log = [], log
        self.on_end = lambda use: None
        self._own_connections = None
        self._has_died = False
        self._changed = threading.Condition()
        self._socket, child_end = socket.socketpair()
        command = [
            python,
            "-m",
            "tests.system.recovery.program",
            str(child_end.fileno()),
            *arguments,
        ]
        environment = {**os.environ, **ENVIRONMENT, **environment}
        with child_end, log.open("wb") as output:
            self._child = forked.Popen(
                command,
                server_variables=ENVIRONMENT,
                new_interpreter=arguments[0] in ("gevent", "eventlet"),
                cwd=ROOT,
                env=environment,
                pass_fds=[child_end.fileno()],
                stdout=output,
                stderr=output,
            )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._child.kill()
        self._child.wait()
        self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.join()
        self._socket.close()

    def start(self, name, **options):
        with self._changed:
            use = Use(len(self.uses), name, **options)
            self.uses.append(use)
            self._send(do="use", **vars(use))
        return use

    def run(self, name, **options):
        return self.finish(self.start(name, **options))

    def hold(self, name, **options):
        use = self.start(name, stays=True, **options)
        self.wait_for(lambda: use.entered or use.ended)
        if not use.entered:
            raise TimingFailure(f"a free lock was not acquired before the fault: {use}")
        return use

    def leave(self, use):
        self._send(do="leave", id=use.id)

    def finish(self, use):
        if not self.wait_for(lambda: use.ended):
            raise TimingFailure(
                f'broken rule "calls keep their deadlines": no result in {REPORT_TIMEOUT} s: {use}'
            )
        return use

    def own_connections(self):
        self._own_connections = None
        self._send(do="count")
        self.wait_for(lambda: self._own_connections is not None)
        return self._own_connections

    def wait_for(self, condition, seconds=REPORT_TIMEOUT):
        """Returns whether the reports have made the condition true in time."""
        with self._changed:
            self._changed.wait_for(lambda: condition() or self._has_died, seconds)
        if self._has_died and not condition():
            raise AssertionError(
                f'broken rule "the process exits cleanly": it died with {self._child.wait()}: '
                f"{self.log.read_text()}"
            )
        return bool(condition())

    def exit(self, seconds):
        """Let the program end. Returns its exit status, or None if it is still running after this time."""
        self._socket.shutdown(socket.SHUT_WR)
        with suppress(subprocess.TimeoutExpired):
            self._child.wait(seconds)
        return self._child.returncode

    def _send(self, **command):
        with self._changed, suppress(OSError):  # `wait_for` reports the death of the process
            self._socket.sendall(json.dumps(command).encode() + b"\n")

    def _read(self):
        with suppress(ConnectionError), self._socket.makefile("rb") as reports:
            for line in reports:
                with self._changed:
                    self._record(json.loads(line))
                    self._changed.notify_all()
        with self._changed:
            self._has_died = True
            self._changed.notify_all()

    def _record(self, report):
        if report["event"] == "counted":
            self._own_connections = report["connections"]
            return
        use = self.uses[report["id"]]
        use.error = report.get("error")
        setattr(use, report["event"], report["at"])
        if report["event"] == "ended":
            self.on_end(use)
