"""Runs ``on_lost`` callbacks. Each engine kind (native or pure) has one Python thread for all its locks. The
thread runs only while a lock has a callback.

The watchdog that detects a loss may be a C thread that cannot call Python, so it only signals a wake event.
"""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable
from typing import Final

from redbolt._base import process
from redbolt._base.background import OnDemandThread
from redbolt._base.clock import now_ns, on_offset, wake_sleepers
from redbolt._locks.holders.loss import log_callback_error
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._redis.engine import Engine, WakeEvent
from redbolt.errors import quoted

__all__ = ["LossNotifier", "OnLost", "loss_notifier_for"]

OnLost = Callable[[Lease, str], object]

_IDLE_CHECK_INTERVAL_NS: Final = 1_000_000_000  # how often the thread checks whether it is still needed
_JOIN_TIMEOUT_S: Final = 0.2  # the maximum wait for a running callback at interpreter exit


class LossNotifier:
    """Reports the lost leases of one engine.

    Attributes:
        wake_event: signalled by the watchdog when it finds a lease lost.
    """

    def __init__(self, wake_event: WakeEvent) -> None:
        self.wake_event = wake_event
        # The callbacks of each lease, and the lease itself if it must stay alive until its loss is reported.
        self._callbacks: dict[weakref.ref[Lease], tuple[tuple[OnLost, ...], Lease | None]] = {}
        self._thread = OnDemandThread(
            "redbolt-lost",
            "the thread that reports lost locks",
            step=self._wait_and_notify,
            has_work=lambda: self._callbacks or self._was_woken,
        )
        self._was_woken = False
        self._is_stopped = False

    def listen(self, lease: Lease, on_lost: OnLost) -> None:
        """Call ``on_lost(lease, reason)`` once, when the lease is found lost."""
        lease_ref = weakref.ref(lease)
        others = self._callbacks.get(lease_ref, ((), None))[0]
        if on_lost not in others:
            self._callbacks[lease_ref] = (*others, on_lost), None

        # A lease that was handed off may have been lost before this callback was added.
        if lease._found_lost:
            self.wake_event.wake()
        if not self._is_stopped:
            self._thread.start()

    def wake_tasks_at_loss(self, lease: Lease) -> None:
        """Arrange to wake waiting tasks when this lease is lost, before any ``on_lost`` callback runs."""
        self.listen(lease, _wake_sleepers)

    def forget(self, lease: Lease) -> None:
        """Stop monitoring a lease that was released or belongs to another lock. A loss that was found before
        is still reported, even if nothing else refers to the lease any more.
        """
        lease_ref = weakref.ref(lease)
        entry = self._callbacks.pop(lease_ref, None)
        if entry is not None and lease._found_lost:
            self._callbacks[lease_ref] = entry[0], lease
            self.wake_event.wake()
        elif entry is not None and _wake_sleepers in entry[0] and lease._is_claimed():
            self.wake_tasks_at_loss(lease)  # tasks keep waiting even if another lock adopts the lease

    def _wait_and_notify(self) -> None:
        self._was_woken = self.wake_event.wait(now_ns() + _IDLE_CHECK_INTERVAL_NS)
        self._notify()

    def _notify(self) -> None:
        for lease_ref, (listeners, retained_lease) in list(self._callbacks.items()):
            lease = retained_lease or lease_ref()
            reason = "" if lease is None else lease._lost_reason
            if lease is None or (not reason and not lease._is_claimed()):
                self._callbacks.pop(lease_ref, None)
                continue
            if not reason or self._callbacks.pop(lease_ref, None) is None:
                continue

            for on_lost in sorted(listeners, key=lambda listener: listener is not _wake_sleepers):
                try:
                    on_lost(lease, reason)
                except BaseException as error:
                    log_callback_error(lease.key, error)
            explain_loss(lease, f"lock {quoted(lease.key)} was lost: {reason}")

    def end(self) -> None:
        """Stop the thread when the interpreter exits."""
        self._is_stopped = True
        self._thread.end(self.wake_event.wake, _JOIN_TIMEOUT_S)


def _wake_sleepers(lease: Lease, reason: str) -> None:
    wake_sleepers()


_notifiers: dict[str, LossNotifier] = {}


def loss_notifier_for(engine: Engine) -> LossNotifier:
    """Return the `LossNotifier` that all engines of this kind (native or pure) share."""
    return _notifiers.get(engine.kind) or _notifiers.setdefault(
        engine.kind, LossNotifier(engine.wake_event())
    )


def _stop_all() -> None:
    for notifier in list(_notifiers.values()):
        notifier.end()


def _on_clock_offset(offset_ns: int) -> None:
    for notifier in list(_notifiers.values()):
        notifier.wake_event.wake()  # the thread's timeout depends on the clock


on_offset(_on_clock_offset)
atexit.register(_stop_all)
process.on_fork(_notifiers.clear)
