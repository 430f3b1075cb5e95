"""``redbolt run``: runs a command only while a lock is held."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from errno import ENOEXEC
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, Final

from redbolt._base.system import require_posix
from redbolt._base.tokens import sanitize
from redbolt._cli.process_tree import ProcessTree
from redbolt._cli.terminal import Terminal
from redbolt._locks.backends import Backend
from redbolt.errors import LockError, LockNotOwned, quoted
lazy from redbolt._services.jobs.name_clashes import refuse_name_clash

__all__ = ["EXIT_HELD", "EXIT_LOST", "EXIT_UNAVAILABLE", "run"]

EXIT_HELD: Final = 75
"""The exit code if somebody else has the lock: EX_TEMPFAIL of sysexits.h."""
EXIT_UNAVAILABLE: Final = 69
"""The exit code if the servers do not answer or refuse: EX_UNAVAILABLE."""
EXIT_LOST: Final = 70
"""The exit code if the lock was lost while the command ran: EX_SOFTWARE."""
_EXIT_NOT_FOUND, _EXIT_NOT_EXECUTABLE = 127, 126  # the exit codes that shells use
_TERMINATING_SIGNALS = [
    number for number in signal.Signals if number.name in ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT")
]
_FORWARDED_SIGNALS = _TERMINATING_SIGNALS + [
    number for number in signal.Signals if number.name in ("SIGUSR1", "SIGUSR2")
]
_KILL_GRACE_PERIOD: Final = 2.0  # seconds between TERM and KILL if the lock has another holder already


def report(text: str) -> None:
    """Write a message to standard error. Do nothing if it is closed."""
    if sys.stderr is not None:
        with suppress(OSError):
            os.write(sys.stderr.fileno(), f"redbolt: {text}\n".encode(errors="backslashreplace"))


@contextmanager
def _exit_by_sigint() -> Iterator[None]:
    """On KeyboardInterrupt, exit by SIGINT. A shell aborts its script only if SIGINT killed its child."""
    try:
        yield
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
        sys.exit(128 + signal.SIGINT)  # PID 1 is not killed by the signal


@_exit_by_sigint()
def run(
    backend: Backend,
    lock: Any,
    command: Sequence[str],
    *,
    ttl: float,
    max_hold: float,
    skipped: int,
    succeeded: Callable[[], object],
    refused: Callable[[], object],
    single_child: bool = False,
) -> int:
    """Acquire a lock, and run a command while it is held.

    Args:
        backend: the lock's backend.
        lock: the lock; its lease is renewed.
        command: the command and its arguments.
        ttl: the length of a lease in seconds.
        max_hold: seconds after which the command is terminated.
        skipped: the exit code if the lock was not acquired.
        succeeded: called before the release if the command has returned 0.
        refused: called after reporting that somebody else holds the lock.
        single_child: whether signals are forwarded to the command alone, without its descendants.

    Returns:
        The command's exit code, or one of the exit codes defined in this module.
    """
    require_posix("`redbolt run`", "start the command from a function under @redbolt.locked")
    for number in _unignored_signals(signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _exit_on_signal)
    # Leave out the command's arguments, which may be secret, and the line number.
    lock._token_label = b":redbolt-run:%b:" % sanitize(os.path.basename(command[0]), 40)

    code = 0
    acquired = False
    try:
        acquired = lock.acquire()
        if not acquired:
            if skipped:
                report(f"{quoted(lock.name)} is taken: {_describe_holder(lock)}")
                refused()
            else:  # a silent skip would hide that the job can never run
                refuse_name_clash(lock)
            return skipped
        code = _run(backend, lock, command, ttl, max_hold, single_child)
        if code == 0:
            succeeded()
    except LockError as error:
        report(str(error))
        return EXIT_UNAVAILABLE
    finally:
        for number in _FORWARDED_SIGNALS:  # only the release remains, and it must not be interrupted
            signal.signal(number, signal.SIG_IGN)
        # Check `held` too: a signal may have arrived between the acquire and the assignment.
        if (acquired or lock.held) and not _release_and_confirm(lock, code == EXIT_LOST):
            code = EXIT_LOST
    return code


def _run(
    backend: Backend, lock: Any, command: Sequence[str], ttl: float, max_hold: float, single_child: bool
) -> int:
    try:
        with _Command(command, _environment(lock, backend.fence(lock)), single_child) as process:
            return process.watch(lock, backend.validity(lock, ttl), max_hold)
    except FileNotFoundError:
        report(f"there is no command {quoted(command[0])}, or its interpreter is missing")
        return _EXIT_NOT_FOUND
    except OSError as error:
        hint = "; a script has to begin with a line such as #!/bin/sh" if error.errno == ENOEXEC else ""
        report(f"{quoted(command[0])} cannot be executed: {error.strerror}{hint}")
        return _EXIT_NOT_EXECUTABLE


def _release_and_confirm(lock: Any, is_known_lost: bool) -> bool:
    """Release the lock. Returns whether it was held until then."""
    try:
        lock.release()
    except LockError as error:
        if not is_known_lost:
            report(str(error))
        return not isinstance(error, LockNotOwned)
    return True


def _unignored_signals(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return the signals that are not ignored.

    Ignored signals must stay ignored in the command, as nohup requires.
    """
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    sys.exit(128 + number)


def _describe_holder(lock: Any) -> str:
    try:
        return str(lock.holder() or "it was released just now")
    except LockError:
        return "somebody else holds it"


def _environment(lock: Any, fence: int | None) -> dict[str, str]:
    """Return this process's environment, plus the lock's name and fencing token."""
    environment = dict(os.environ)
    environment.pop("REDBOLT_FENCE", None)  # an inherited value belongs to an outer lock
    name = lock.name if isinstance(lock.name, str) else os.fsdecode(lock.name)
    environment["REDBOLT_LOCK"] = name
    if fence is not None:
        environment["REDBOLT_FENCE"] = str(fence)
    return environment


class _Command:
    """A command and its descendants. Signals sent to this process are forwarded to them.

    `redbolt run` provides job control as a shell does: it hands over the terminal, and suspends and resumes
    the processes.
    """

    def __init__(self, command: Sequence[str], environment: dict[str, str], single_child: bool) -> None:
        self._command = command
        self._environment = environment
        self._single_child = single_child  # whether signals go to the command alone, until `_terminate_all`
        # Receives 0 when the command has exited, or the number of a stop signal.
        self._events: SimpleQueue[int] = SimpleQueue()
        self._pending_signals: list[int] = []  # signals that came before the command had started
        self._has_started = False
        # Set by a terminating signal. The lock is then held until all descendants have exited.
        self._is_terminating = False
        self._exit_code: int | None = None
        self._terminal = Terminal()
        self._job_group = os.getpgrp()

    def __enter__(self) -> _Command:
        for number in _unignored_signals(*_FORWARDED_SIGNALS):
            signal.signal(number, self._forward_signal)
        if _unignored_signals(signal.SIGTSTP):
            signal.signal(signal.SIGTSTP, self._queue_stop_signal)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # ignoring SIGCHLD would discard exit codes
        self._tree = ProcessTree(
            self._command, self._environment, not self._terminal.is_shared, self._single_child
        )
        self._has_started = True
        # Ignore SIGTTOU, which would stop this process when it takes the terminal back. Ignore SIGTTIN,
        # because a pager in this process group may try to read from the terminal.
        for number in (signal.SIGTTOU, signal.SIGTTIN):
            signal.signal(number, signal.SIG_IGN)
        for pending in self._pending_signals:
            self._forward_signal(pending, None)
        self._wait_thread = threading.Thread(target=self._wait, daemon=True)  # noqa: TID251
        self._wait_thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._wait_thread.is_alive():
            self._kill()
        self._tree.close()
        if self._take_terminal():
            # Resume a pager that was stopped when it tried to read from the terminal.
            os.killpg(self._job_group, signal.SIGCONT)
            if self._is_interrupted:
                # Forward Ctrl-C to the calling script or pipeline, which did not receive it.
                os.killpg(self._job_group, signal.SIGINT)

    def _give_terminal(self) -> bool:
        """Give the terminal to the command, if this process owns it.

        Return whether the command owns the terminal now.
        """
        if self._terminal.group == self._job_group:
            self._terminal.set_foreground(self._tree.group)
        return self._terminal.group == self._tree.group

    def _take_terminal(self) -> bool:
        """Take the terminal back. Returns whether the command had it."""
        had_terminal = self._terminal.group == self._tree.group
        if had_terminal:
            self._terminal.set_foreground(self._job_group)
        return had_terminal

    def _wait(self) -> None:
        for event_name, number in self._tree.events():
            if event_name == "gone":
                break
            if event_name == "interrupted":
                self._is_terminating = True
            elif os.WIFSTOPPED(number):
                self._handle_stop(os.WSTOPSIG(number))
            elif self._exit_code is None:
                self._exit_code = os.waitstatus_to_exitcode(number)
                if self._exit_code >= 0 and not self._is_terminating:
                    break
                if self._single_child:  # nothing has told the remaining descendants to exit
                    self._terminate_all()
        else:
            self._tree.kill_unguarded()
            self._exit_code = -signal.SIGKILL
        self._events.put(0)

    def _handle_stop(self, number: int) -> None:
        """Handle a stopped command: either it needs the terminal, or the user pressed Ctrl-Z."""
        needs_terminal = number in (signal.SIGTTIN, signal.SIGTTOU)
        if needs_terminal and self._give_terminal():
            self._tree.send(signal.SIGCONT)
        elif number != signal.SIGSTOP:
            # Sleep to avoid a busy loop. Without a job-control shell, the signal below does not stop this
            # process group, and the resumed command may stop again immediately.
            time.sleep(0.1)
            os.killpg(self._job_group, number)  # stop the whole job, as the terminal would
            # A background job needs the terminal. This process ignores SIGTTIN and SIGTTOU, so tell `watch`
            # directly to suspend it.
            if needs_terminal:
                self._events.put(number)

    def _queue_stop_signal(self, number: int, frame: FrameType | None) -> None:
        self._events.put(number)

    def _suspend(self, lock: Any) -> None:
        """Suspend the command and this process. The lease is not renewed while they are suspended."""
        self._tree.send(signal.SIGSTOP)
        had_terminal = self._take_terminal()
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)  # blocks until the shell resumes this process
        signal.signal(signal.SIGTSTP, self._queue_stop_signal)
        # Locks on ZooKeeper and SQL renew themselves, and raise TypeError here.
        with suppress(LockError, TypeError):
            lock.reacquire()
        if lock.held:  # if the lock was lost, the command is killed without being resumed
            if had_terminal:
                self._give_terminal()
            self._tree.send(signal.SIGCONT)

    def _forward_signal(self, number: int, frame: FrameType | None) -> None:
        self._is_terminating |= number in _TERMINATING_SIGNALS
        if not self._has_started:
            self._pending_signals.append(number)
        elif self._single_child:
            self._tree.send_to_command(number)
        else:
            self._tree.send(number)

    def _terminate_all(self) -> None:
        self._single_child = False
        self._forward_signal(signal.SIGTERM, None)

    def _kill(self) -> None:
        self._is_terminating = True
        self._tree.kill()
        self._wait_thread.join()
        for _ in self._tree.events():  # wait until the guard has killed all processes
            pass

    def watch(self, lock: Any, ttl: float, max_hold: float) -> int:
        """Wait for the command to exit, and return its exit code.

        If the lock is lost or ``max_hold`` has elapsed, terminate the command while the lease is still valid,
        and return `EXIT_LOST`.
        """
        lost = lock.lost
        deadline = time.monotonic() + max_hold
        while True:
            with suppress(Empty):
                if self._events.get(timeout=max(0.0, min(1.0, ttl / 30, deadline - time.monotonic()))) == 0:
                    break
                self._suspend(lock)
            is_overdue = time.monotonic() >= deadline
            if not is_overdue and not lost.is_set() and lock.left() > ttl / 3:
                continue
            if is_overdue and lock.held and not lost.is_set():
                text = (
                    f"--max-hold has elapsed for the lock {quoted(lock.name)}, and the command is ended: if"
                    " it needs more time, raise --max-hold"
                )
            else:
                reason = lost.reason or "it was not renewed in time"
                text = f"the lock {quoted(lock.name)} is lost, and the command is ended: {reason}"
            # Report from a thread, because the write can block forever if nobody reads standard error.
            report_thread = threading.Thread(target=report, args=(text,), daemon=True)  # noqa: TID251
            report_thread.start()
            grace = min(lock.left(), ttl / 3) - ttl / 10 if lock.held else min(_KILL_GRACE_PERIOD, ttl / 10)
            self._terminate_all()
            self._wait_thread.join(max(0.0, grace))
            self._kill()
            report_thread.join(1)
            return EXIT_LOST
        self._wait_thread.join()  # or `__exit__` could take the command for running, and kill its daemons
        if self._is_interrupted:
            raise KeyboardInterrupt
        code = self._exit_code
        assert code is not None
        return 128 - code if code < 0 else code

    @property
    def _is_interrupted(self) -> bool:
        """Whether the command was killed by Ctrl-C."""
        return self._exit_code == -signal.SIGINT and self._terminal.group > 0
