"""Polls for the end of the generators that hold locks, since no event signals it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from redbolt._base import process
from redbolt._base.background import OnDemandThread

__all__ = ["add"]

_POLL_INTERVAL_S: Final = 0.25

_checks: Final[set[Callable[[], bool]]] = set()


def add(check: Callable[[], bool]) -> None:
    """Call a function periodically in another thread, until it returns True."""
    if process.is_subinterpreter():  # a subinterpreter must not leave a thread running
        return
    _checks.add(check)
    with suppress(RuntimeError):  # no thread can be started
        _monitor.start()


def _poll() -> None:
    threading.Event().wait(_POLL_INTERVAL_S)  # applications' tests often patch `time.sleep`
    finished = [check for check in _checks.copy() if check()]
    _checks.difference_update(finished)


_monitor: Final = OnDemandThread(
    "redbolt-generators", "the thread that finds ended generators", _poll, lambda: _checks
)
process.on_fork(_checks.clear)
