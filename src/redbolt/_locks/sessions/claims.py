"""Tracks which thread or task holds a lock. `Claim` implements `_locks.holders.lease_protocol.AnyLease`."""

from __future__ import annotations

import threading
from functools import partial

from redbolt._base import process
from redbolt._base.background import OnDemandThread
from redbolt._base.clock import now_ns
from redbolt._base.log import ErrorGuard
from redbolt._locks.holders.lease_protocol import StoredLease
from redbolt._locks.holders.loss import AnyOnLost, log_callback_error, log_loss
from redbolt._locks.sessions.backend import SessionGrant
from redbolt._locks.sessions.workers import WorkerPool
from redbolt.errors import quoted

__all__ = ["Claim"]

_CALLBACK_THREADS = 4
# The polling interval for lost locks. Polling is needed because no event signals that a session has expired.
_POLL_INTERVAL_NS = 200_000_000


class Claim(StoredLease):
    """A record that one thread or task holds a lock.

    If the caller also takes a read lock, both claims share one `SessionGrant`, the lock on the servers.

    Attributes:
        key: the name of the lock.
        owner: the id of the thread or task.
        count: the number of acquires that have not been released.
        blocks: how many of those acquires were made by ``with`` blocks.
        _found_lost: whether the release found that the lock was lost.
        listeners: the ``on_lost`` of each unreleased acquire that has one, as given and as it is called.
        is_disowned: whether ``owned()`` has returned False. The holder may then skip the release.
        is_loss_reported: whether the loss was logged and counted before the release.
    """

    release_unknown = False  # always False, because the backend itself retries an unconfirmed release
    _awaits_retry = False
    _lock_object = None  # a claim does not refer to its lock object

    listeners: tuple[tuple[AnyOnLost, AnyOnLost], ...] = ()

    def __init__(self, key: bytes, grant: SessionGrant, owner: int, is_of_block: bool = False) -> None:
        self.key = key
        self.grant = grant
        self.owner = owner
        self.count = 1
        self.blocks = 0
        self._is_of_block = is_of_block  # only for permits; see `redbolt._locks.holders.permits.next_permit`
        self._holder_key = 0
        self._found_lost = False
        self.is_disowned = False
        self.is_loss_reported = False
        self.acquired_ns = now_ns()
        grant.claims += 1

    @property
    def _ended(self) -> bool:
        return not self.count

    @property
    def holds(self) -> bool:
        """Whether the lock was acquired reentrantly, so that it needs more than one release."""
        return self.count > 1

    @property
    def held(self) -> bool:
        return self.count > 0 and self.grant.held

    @property
    def _inherited(self) -> bool:
        return self.grant.is_inherited

    @property
    def fence(self) -> int:
        return self.grant.fence

    @property
    def _lost_reason(self) -> str:
        return self.grant.reason

    def drop_hold(self) -> None:
        """Decrement the reentrancy count. At zero, also decrement the grant's count of claims."""
        self.count -= 1
        # Call no function between the two decrements: a KeyboardInterrupt could be raised in that call.
        if not self.count:
            self.grant.claims -= 1

    def supervise(self) -> None:
        """Monitor the claim: report a loss, and give up the lock when ``max_hold`` elapses."""
        _supervisor.add(self)

    def add_listener(self, on_lost: AnyOnLost, wrapped: AnyOnLost) -> None:
        """Have ``wrapped`` called at a loss, for an acquire that was given ``on_lost``."""
        self.listeners += ((on_lost, wrapped),)

    def drop_listener(self, on_lost: AnyOnLost) -> None:
        """Undo the latest `add_listener` for this callback, if there is one."""
        found = [index for index, (given, _) in enumerate(self.listeners) if given is on_lost]
        if found:
            self.listeners = self.listeners[: found[-1]] + self.listeners[found[-1] + 1 :]


class _Supervisor:
    """Watches all claims for loss in one thread. ``on_lost`` may block, so it runs in a thread pool."""

    def __init__(self) -> None:
        # An ordered set, so that simultaneous losses are handled in the order of the acquires.
        self._claims: dict[Claim, None] = {}
        self._changed = threading.Event()
        self._monitor_thread = OnDemandThread(
            "redbolt-claims", "the thread that reports lost locks", self._check_claims, lambda: self._claims
        )
        self._callback_pool = WorkerPool(_CALLBACK_THREADS)
        self._error_guard = ErrorGuard("the thread that reports lost locks")

    def add(self, claim: Claim) -> None:
        claim.grant.on_gone = self._changed.set
        self._claims[claim] = None
        self._monitor_thread.start()
        if claim.grant.valid_until_ns() < now_ns() + _POLL_INTERVAL_NS:
            self._changed.set()

    def _check_claims(self) -> None:
        self._changed.clear()
        until_ns = now_ns() + _POLL_INTERVAL_NS
        for claim in self._claims.copy():
            # Log any error and continue, so that the loss of another lock is still noticed.
            with self._error_guard:
                if claim.held:
                    until_ns = min(until_ns, claim.grant.valid_until_ns())
                else:
                    del self._claims[claim]
                    self._handle_end(claim)
        # After a late patch by gevent, a wait creates a hub. That can deadlock with the main thread's hub.
        if self._claims:
            self._changed.wait((until_ns - now_ns()) / 1e9)

    def _handle_end(self, claim: Claim) -> None:
        callbacks = {id(given): wrapped for given, wrapped in claim.listeners}
        if claim._ended:
            return
        if claim.grant.max_hold_deadline_ns is not None:
            claim.grant.abandon()
        for on_lost in callbacks.values():
            self._callback_pool.schedule(partial(_run_on_lost, on_lost, claim))


def _run_on_lost(on_lost: AnyOnLost, claim: Claim) -> None:
    try:
        on_lost(claim, claim._lost_reason)
    except Exception as error:
        log_callback_error(claim.key, error)
    log_loss(claim.grant, f"lock {quoted(claim.key)} was lost: {claim.grant.lost}")


def _new_supervisor() -> None:
    global _supervisor
    _supervisor = _Supervisor()


_supervisor = _Supervisor()
process.on_fork(_new_supervisor)
process.on_patch(_new_supervisor)
