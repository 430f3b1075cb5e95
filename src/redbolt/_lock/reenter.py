"""Operations of a reentrant lock: one lease, and a count of its holds."""

from __future__ import annotations

from collections.abc import Callable, Generator
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from redbolt._base.clock import now_ns
from redbolt._engine.drivers import LockSpec, Round, Sender, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._operations.reenter import reenter, set_count
from redbolt._profile.options import NEVER, AcquireOptions
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt.errors import LockLost
from redbolt.lease import Hold, Lease, Terms

if TYPE_CHECKING:
    from redbolt._holders.states import HolderState
    from redbolt._lock.backend import LockState
    from redbolt._lock.base import LockBase

__all__ = ["acquire_again", "force_unlock", "hold_count", "release_once"]


def _hold_count(lock: LockBase) -> int:
    """How many times the caller holds the lock, according to the local clock; 0 if it does not."""
    lease = lock.lease
    return lease.count if lease is not None and lease.held else 0


hold_count = property(_hold_count)


def acquire_again(
    lock: LockState, engine: Sender, state: HolderState, lease: Lease, options: AcquireOptions
) -> Generator[Step, Any, bool]:
    """The holder acquires the lock again. False means that the lock was not held any more."""
    retry, blocking, timeout, token = options
    if token is not None and token != lease.value:
        raise ValueError("this caller holds the lock already, and not as the owner that token= names")
    deadline_ns = now_ns() if not blocking else None if timeout is None else now_ns() + int(timeout * 1e9)
    count, before = lease.count, lease.holds
    lease.special = True
    hold = _hold(lock, lease)
    lease.holds = [*(before or ()), hold]
    try:
        spec, start_renewal = _wanted(lock, state, lease)
        if (yield from reenter(engine, spec, lease, retry, deadline_ns, lock.layout.extend, start_renewal)):
            if hold.on_lost is not None:
                lock.report_loss(lease)
            return True
    except BaseException:
        lease.count, lease.holds = count, before  # an interrupt may also come after the hold was counted
        raise
    lease.count, lease.holds = count, before
    _lose(lock, engine, state, lease)
    return False


def _hold(lock: LockState, lease: Lease) -> Hold:
    """A further hold of the lease, with the ``on_lost`` of its lock unless that is called anyway."""
    hold, on_lost = Hold.of(lock.options.terms), lock.options.on_lost
    if on_lost is None or lease.is_of(lock.lock):
        return hold
    if any(other.terms is hold.terms and other.on_lost is not None for other in lease.holds or ()):
        return hold
    return hold._replace(on_lost=lock.holders.listener(on_lost))


def release_once(
    lock: LockState, engine: Sender, state: HolderState, lease: Lease, terms: Terms
) -> Generator[Step, Any, None]:
    """Release one of several holds: the one that was acquired on these terms.

    The server receives the total count, not a decrement, so it does not matter if this command is lost.
    """
    lease.count -= 1
    holds = lease.holds or []
    ended = next((at for at in reversed(range(len(holds))) if holds[at].terms is terms), len(holds) - 1)
    lease.holds = [hold for at, hold in enumerate(holds) if at != ended]
    if lease.held:
        spec, start_renewal = _wanted(lock, state, lease)
        votes = yield from set_count(engine, spec, lease, lock.layout.extend, start_renewal)
        if votes.verdict != REFUSED:
            return
    _lose(lock, engine, state, lease)
    raise LockLost(f"lock {lock.key!r} was lost before it was released", lock.key)


def force_unlock(lock: LockState, engine: Sender, state: HolderState) -> Generator[Step, Any, bool]:
    """Release the lock, whoever holds it. Returns whether it was held."""
    spec, lease = lock.spec, state.lease
    votes = engine.votes()
    command, args = lock.layout.force_unlock()
    yield Round(votes, command, lock.key, args, spec.quorum, spec.node_timeout_ns)
    if votes.verdict not in (GRANTED, REFUSED):
        raise unavailable_error(engine, votes, spec, "cannot free")
    if lease is not None:
        lease.end()
        lock.forget(state, lease)
    return votes.verdict == GRANTED


def _wanted(lock: LockState, state: HolderState, lease: Lease) -> tuple[LockSpec, Callable[[], None]]:
    """The settings that satisfy all open holds: the longest lease of them, renewed if one of them is renewed.
    Also returns a function that has the agent renew the lease accordingly.
    """
    holds = lease.holds or [Hold.of(lock.options.terms)]
    longest = max([hold.terms for hold in holds], key=itemgetter(0))
    renewed = [hold.until_ns for hold in holds if hold.terms.renewed]
    wanted = longest._replace(renewed=bool(renewed))

    def start_renewal() -> None:
        engaged = lease.engaged
        if engaged is None or engaged[:3] != wanted[:3]:
            lease.disengage()
            if renewed or lease.listeners:
                lock.start_renewal(lease, wanted, max(renewed, default=NEVER))
                state.guard_renewal(lease)
        elif renewed and lease.renewal is not None:
            lease.renewal.bound(max(renewed))

    return lock.spec._replace(lease_ms=wanted.lease_ms, drift_ns=wanted.drift_ns), start_renewal


def _lose(lock: LockState, engine: Sender, state: HolderState, lease: Lease) -> None:
    """Note that the caller has lost the lock."""
    lease.lose()
    lock.forget(state, lease)
    lock.spec.undo(engine, lease.value, lease.maybe_written)
