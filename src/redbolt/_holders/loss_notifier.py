"""Runs ``on_lost`` callbacks. Each engine kind (native or pure) has one Python thread for all its locks. The
thread runs only while a lock has a callback.

The watchdog that detects a loss may be a C thread that cannot call Python, so it only signals a wake event.
"""

from __future__ import annotations

import atexit
import logging
import weakref
from collections.abc import Callable
from typing import Final

from redbolt._base import process
from redbolt._base.background import OnDemandThread
from redbolt._base.clock import now_ns, on_offset, wake_sleepers
from redbolt._engine import Engine, WakeEvent
from redbolt._holders.loss_messages import explain_loss
from redbolt.errors import quoted
from redbolt.lease import Lease

__all__ = ["Losses", "OnLost", "losses_of"]

OnLost = Callable[[Lease, str], object]

_LINGER_NS: Final = 1_000_000_000  # how often the thread checks whether it is still needed
_JOIN_S: Final = 0.2  # the maximum wait for a running callback at interpreter exit

_log = logging.getLogger("redbolt")


class Losses:
    """Reports the lost leases of one engine.

    Attributes:
        wake_event: signalled by the watchdog when it finds a lease lost.
    """

    def __init__(self, wake_event: WakeEvent) -> None:
        self.wake_event = wake_event
        # The callbacks of each lease, and the lease itself if it must stay alive until its loss is reported.
        self._known: dict[weakref.ref[Lease], tuple[tuple[OnLost, ...], Lease | None]] = {}
        self._thread = OnDemandThread(
            "redbolt-lost",
            "the thread that reports lost locks",
            step=self._wait_and_notify,
            has_work=lambda: self._known or self._was_woken,
        )
        self._was_woken = False
        self._over = False

    def listen(self, lease: Lease, on_lost: OnLost) -> None:
        """Call ``on_lost(lease, reason)`` once, when the lease is found lost."""
        known = weakref.ref(lease)
        others = self._known.get(known, ((), None))[0]
        if on_lost not in others:
            self._known[known] = (*others, on_lost), None

        # A lease that was handed off may have been lost before this callback was added.
        if lease.found_lost:
            self.wake_event.wake()
        if not self._over:
            self._thread.start()

    def wake_tasks_at_loss(self, lease: Lease) -> None:
        """Arrange to wake waiting tasks when this lease is lost, before any ``on_lost`` callback runs."""
        self.listen(lease, _wake_sleepers)

    def forget(self, lease: Lease) -> None:
        """Stop monitoring a lease that was released or belongs to another lock. A loss that was found before
        is still reported, even if nothing else refers to the lease any more.
        """
        known = weakref.ref(lease)
        found = self._known.pop(known, None)
        if found is not None and lease.found_lost:
            self._known[known] = found[0], lease
            self.wake_event.wake()
        elif found is not None and _wake_sleepers in found[0] and lease.is_claimed():
            self.wake_tasks_at_loss(lease)  # tasks keep waiting even if another lock adopts the lease

    def _wait_and_notify(self) -> None:
        self._was_woken = self.wake_event.wait(now_ns() + _LINGER_NS)
        self._notify()

    def _notify(self) -> None:
        for known, (listeners, kept) in list(self._known.items()):
            lease = kept or known()
            reason = "" if lease is None else lease.lost_reason
            if lease is None or (not reason and not lease.is_claimed()):
                self._known.pop(known, None)
                continue
            if not reason or self._known.pop(known, None) is None:
                continue

            for on_lost in sorted(listeners, key=lambda listener: listener is not _wake_sleepers):
                try:
                    on_lost(lease, reason)
                except BaseException:
                    _log.exception("the on_lost callback of lock %s has failed", quoted(lease.key))
            explain_loss(lease, f"lock {quoted(lease.key)} was lost: {reason}")

    def end(self) -> None:
        """Stop the thread when the interpreter exits."""
        self._over = True
        self._thread.end(self.wake_event.wake, _JOIN_S)


def _wake_sleepers(lease: Lease, reason: str) -> None:
    wake_sleepers()


_all: dict[str, Losses] = {}


def losses_of(engine: Engine) -> Losses:
    """Return the `Losses` notifier that all engines of this kind (native or pure) share."""
    return _all.get(engine.kind) or _all.setdefault(engine.kind, Losses(engine.wake_event()))


def _end() -> None:
    for losses in list(_all.values()):
        losses.end()


def _on_offset(offset_ns: int) -> None:
    for losses in list(_all.values()):
        losses.wake_event.wake()  # the thread's timeout depends on the clock


on_offset(_on_offset)
atexit.register(_end)
process.on_fork(_all.clear)
