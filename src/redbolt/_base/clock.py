"""The library's only clock: nanoseconds that include the time while the machine is suspended."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from redbolt._base import process, system
from redbolt._base.background import AutoResetEvent, is_side_thread

__all__ = [
    "NEVER",
    "now_ns",
    "on_offset",
    "on_wake_sleepers",
    "set_offset_ns",
    "sleep_until",
    "wake_sleepers",
]

NEVER: Final = 1 << 62
"""A time that the clock never reaches (146 years). A duration can be added without overflowing 64 bits."""

_CLOCK_ID = system.CLOCK_ID
_gettime_ns = system.clock_gettime_ns
_POLL_S = 0.05
_offset_ns = 0
_condition = threading.Condition()
_offset_hooks: list[Callable[[int], None]] = []
_wake_hooks: list[Callable[[], object]] = []


def now_ns() -> int:
    """Return the current time, in nanoseconds since a fixed moment before the start of the program."""
    return _gettime_ns(_CLOCK_ID) + _offset_ns


def set_offset_ns(offset_ns: int) -> None:
    """Move the clock, for tests: every later reading is ``offset_ns`` ahead of the real clock. Wakes all
    threads and tasks that sleep by this clock.
    """
    global _offset_ns
    with _condition:
        _offset_ns = offset_ns
        for hook in _offset_hooks:
            hook(offset_ns)
        _condition.notify_all()
    # Wake the sleepers only after all offset hooks have run, because these callbacks may use an engine.
    for wake in _wake_hooks:
        wake()


def on_offset(hook: Callable[[int], None], first: bool = False) -> None:
    """Call ``hook(offset_ns)`` now and whenever the offset changes.

    This is for engines that read the clock themselves or have timers. Pass ``first=True`` for a hook that
    adjusts another clock, so that it runs before any thread is woken.
    """
    with _condition:
        _offset_hooks.insert(0 if first else len(_offset_hooks), hook)
        hook(_offset_ns)


def sleep_until(deadline_ns: int, unless: Callable[[], bool] | None = None) -> None:
    """Sleep until ``deadline_ns``. Return early if ``unless()`` is true; `wake_sleepers` triggers
    a recheck.
    """
    # Under gevent or eventlet, `_condition` works only for the program's greenlets, so our OS threads poll.
    if is_side_thread():
        _sleep(deadline_ns, unless, AutoResetEvent().wait, _POLL_S)
        return
    with (condition := _condition):
        _sleep(deadline_ns, unless, condition.wait, system.MAX_WAIT_S)


def _sleep(
    deadline_ns: int, unless: Callable[[], bool] | None, wait: Callable[[float], object], max_wait: float
) -> None:
    while (left := deadline_ns - now_ns()) > 0 and not (unless is not None and unless()):
        wait(min(left / 1e9, max_wait))


def wake_sleepers() -> None:
    """Wake all sleeping threads and tasks, so that they check their conditions again."""
    with _condition:
        _condition.notify_all()
    for hook in _wake_hooks:
        hook()


def on_wake_sleepers(hook: Callable[[], object]) -> None:
    """Call ``hook()`` on each `wake_sleepers` call and clock offset change. This lets code that sleeps
    outside `sleep_until` be woken too.
    """
    _wake_hooks.append(hook)


def _new_condition() -> None:
    """Replace the condition. After a fork, a thread that no longer exists may hold the old one; after
    monkey-patching, the old one may not work with greenlets.
    """
    global _condition
    _condition = threading.Condition()


process.on_fork(_new_condition)
process.on_patch(_new_condition)
