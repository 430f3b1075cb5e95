"""Polls for the end of the generators that hold locks, since no event signals it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from redbolt._base import process
from redbolt._base.background import OnDemandThread
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.system import register_at_fork

__all__ = ["add", "end_if_idle"]

_POLL_INTERVAL_S: Final = 0.25
_JOIN_TIMEOUT_S: Final = 1.0

_checks: Final[set[Callable[[], bool]]] = set()


def add(check: Callable[[], bool]) -> None:
    """Call a function periodically in another thread, until it returns True."""
    if process.is_subinterpreter():  # a subinterpreter must not leave a thread running
        return
    _checks.add(check)
    _start()


def _start() -> None:
    if _checks:
        with suppress(RuntimeError):  # no thread can be started
            _monitor.start()


def _end() -> None:
    """End the thread after one more poll, which drops the checks of the generators that have ended."""
    _monitor.end(wake_sleepers, _JOIN_TIMEOUT_S)


def end_if_idle() -> None:
    """End the thread now, unless a generator still holds a lock."""
    _end()
    _start()


def _poll() -> None:
    sleep_until(now_ns() + int(_POLL_INTERVAL_S * 1e9), unless=_monitor.should_stop)
    finished = [check for check in _checks.copy() if check()]
    _checks.difference_update(finished)


_monitor: Final = OnDemandThread(
    "redbolt-generators", "the thread that finds ended generators", _poll, lambda: _checks
)
process.on_fork(_checks.clear)
register_at_fork(before=_end, after_in_parent=_start)  # Python warns when a multi-threaded process forks
