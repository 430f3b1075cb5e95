"""Acquires a lock: the first attempt, the wait, and the checks that a holder does not wait for itself."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import Any, NoReturn

from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._engine import Votes, is_of_slot
from redbolt._engine.drivers import Attempt, LockSpec, OpenTracker, Sender, Step
from redbolt._engine.outcomes import foreign_type, other_kind, unavailable_error
from redbolt._holders.labels import label_of
from redbolt._holders.states import leases_of
from redbolt._operations.fair import wait_in_server_queue
from redbolt._operations.fence import agree, count_again
from redbolt._operations.once import OnceState
from redbolt._operations.queries import find_holder
from redbolt._operations.reenter import acquire_again
from redbolt._operations.state import Acquisition, LockState
from redbolt._profile.options import AcquireOptions
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._waiting.turn import wait_for_turn
from redbolt._waiting.waiter import Reader, Waiter
from redbolt.errors import LockError
from redbolt.lease import Lease

__all__ = ["acquire", "agree_on_fence", "raise_timeout"]

_SOON = 0.5  # a holder may wait for its own lease if it ends within this many seconds


def acquire(
    acquisition: Acquisition,
    engine: Sender,
    open_tracker: OpenTracker,
    options: AcquireOptions,
    *,
    started_ns: int = 0,
    reader: Reader | None = None,
) -> Generator[Step, Any, bool]:
    """Acquire the lock: immediately if it is free, else after waiting in the queue. A quorum also agrees
    on the fence.

    Args:
        acquisition: the lock, the caller, and its earlier attempt.
        engine: sends the commands: an engine, or that of an event loop.
        open_tracker: opens a tracker that reports changes of the key.
        options: the options of this acquire.
        started_ns: when the caller began to wait. Default: with the first attempt.
        reader: what a transaction reads if the lock is handed to it.

    Returns:
        True if the lock was acquired, False if another client still holds it.
    """
    lock_state, first = acquisition.lock_state, acquisition.votes

    def after(first: Votes | None) -> Generator[Step, Any, bool]:
        steps = _acquire(
            acquisition, engine, open_tracker, options, first, started_ns=started_ns, reader=reader
        )
        return _with_fence(acquisition, engine, steps) if lock_state.options.fence else steps

    return lock_state.acquire_run(engine, after, first) if isinstance(lock_state, OnceState) else after(first)


def _with_fence(
    acquisition: Acquisition, engine: Sender, steps: Generator[Step, Any, bool]
) -> Generator[Step, Any, bool]:
    acquired = yield from steps
    leases = acquisition.leases
    if acquired and leases and not leases[-1].fence_agreed:
        yield from agree_on_fence(acquisition.lock_state, engine, leases[-1])
    return acquired


def agree_on_fence(lock_state: LockState, engine: Sender, lease: Lease) -> Generator[Step, Any, None]:
    """Let a quorum know the fence of a new lease; see `redbolt._operations.fence.agree`."""
    if is_of_slot(lock_state.engine):
        yield from count_again(engine, lock_state.spec, lease, lock_state.layout.is_owner(lease))
    if not lease.fence_agreed:
        yield from agree(engine, lock_state.spec, lease.fence or 0)


def _acquire(
    acquisition: Acquisition,
    engine: Sender,
    open_tracker: OpenTracker,
    options: AcquireOptions,
    first: Votes | None,
    *,
    started_ns: int,
    reader: Reader | None,
) -> Generator[Step, Any, bool]:
    if first is not None and first.verdict == GRANTED:
        acquisition.take(first)
        return True
    lock_state, state, owner = acquisition.lock_state, acquisition.state, acquisition.owner
    retry, blocking, timeout, token = options
    started_ns = started_ns or (now_ns() if first is None else first.started_ns)
    before, spec = state.lease, lock_state.spec
    if lock_state.layout.other_side is not None:
        spec, first = _beside_other_side(lock_state, owner, options, first)
    if first is None and before is not None and lock_state.is_held_by(owner, before):
        if not lock_state.layout.is_reentrant:
            return _refuse_holder(lock_state, options)
        if (yield from acquire_again(lock_state, engine, state, before, options)):
            return True
    goes_first = spec is not lock_state.spec  # the others wait for this caller to stop writing
    label = state.label or label_of(state) if lock_state.layout.labels_tokens else b""
    if first is None and (goes_first or _may_try_at_once(lock_state, engine, options)):
        first = spec.votes(engine)
        try:
            if (yield Attempt(first, spec.arguments(new_token(label) if label and token is None else token))):
                acquisition.take(first)
                return True
        except BaseException:
            if first.verdict == GRANTED and not acquisition.leases:
                lock_state.spec.undo(engine, first.token, first.maybe_written)
            raise
    if not blocking:
        if first is not None and first.verdict == REFUSED:
            return False
        raise unavailable_error(engine, first, lock_state.spec, "cannot acquire")
    if timeout is None and retry.count is None:
        _refuse_wait_for_itself(lock_state, owner)
    deadline_ns = None if timeout is None else started_ns + int(timeout * 1e9)
    if lock_state.layout.patience_ms:
        steps = wait_in_server_queue(
            lock_state,
            engine,
            open_tracker,
            owner,
            options,
            first,
            started_ns=started_ns,
            deadline_ns=deadline_ns,
            got=acquisition.take,
        )
        return (yield from steps)
    accepts_handoff = (
        token is None and not lock_state.sends_extra_commands
    )  # neither fence nor replicas come with it
    queue = (
        lock_state.queue
        if lock_state.options.local_queue and not goes_first
        else lock_state._new_queue(alone=True)
    )
    while True:
        waiter = Waiter(spec, engine, owner, accepts_handoff, reader, label)
        acquired = yield from wait_for_turn(
            engine,
            queue,
            waiter,
            retry,
            acquisition.take,
            open_tracker,
            started_ns=started_ns,
            deadline_ns=deadline_ns,
            first=first,
            token=token,
            waiting=lock_state.options.waiting,
        )
        if acquired or not waiter.dismissed or (reader is not None and reader.run is not None):
            return acquired
        first = None


def _may_try_at_once(lock_state: LockState, engine: Sender, options: AcquireOptions) -> bool:
    """Whether to try before waiting. Earlier waiters have priority, unless the caller does not wait."""
    _, blocking, timeout, token = options
    queue = lock_state.queue
    if (queue.waiters or queue.is_busy or queue.is_hot()) and blocking and timeout != 0:
        return False
    return token is None or not engine.pending(token)


def raise_timeout(lock_state: LockState, engine: Sender) -> Generator[Step, Any, NoReturn]:
    """Raise the LockTimeout of a ``with`` statement that did not acquire the lock, with the reason."""
    if not getattr(lock_state.lock(), "_explains_timeout", True):
        raise lock_state.errors.LockTimeout(
            f"lock {lock_state.key!r} was not acquired in the time given", lock_state.key
        )
    found = yield from foreign_type(engine, lock_state.spec)
    why = other_kind(found) if found else "somebody else holds it"
    if not found and lock_state.layout.holder_query is not None:
        try:
            holder = yield from find_holder(lock_state, engine)
        except LockError:
            holder = None
        if holder is not None:
            why += f": {holder}"
    raise lock_state.errors.LockTimeout(
        f"lock {lock_state.key!r} was not acquired in the time given: {why}", lock_state.key
    )


def _refuse_holder(lock_state: LockState, options: AcquireOptions) -> bool:
    """Refuse an acquire by the current holder, because the lock is not reentrant.

    Raises:
        LockError: the acquire would wait, and the holder would wait for itself.
    """
    if not options.blocking or options.timeout == 0:
        return False
    if lock_state.layout.is_shared:
        raise lock_state.errors.LockError(
            f"this caller holds a permit of {lock_state.key!r} through this object already: take another one"
            " through another object",
            lock_state.key,
        )
    raise lock_state.errors.LockError(
        f"lock {lock_state.key!r} is held by this caller already, and is not reentrant: it would wait for"
        " itself",
        lock_state.key,
    )


def _refuse_wait_for_itself(lock_state: LockState, owner: int) -> None:
    """Check that a caller that waits without a limit does not hold the lock through another object. A
    lease that is not renewed and ends within `_SOON` seconds is permitted.

    Raises:
        LockError: the caller holds the lock, and would wait for itself.
    """
    if lock_state.layout.is_shared:
        return
    for lease in leases_of(lock_state.engine, lock_state.key, lock_state.layout.acquire, owner):
        if lock_state.holders.number() != owner:  # a task may wait for another
            continue
        lock = lease.lock
        if lease.left() <= _SOON and not lease.renewed:
            continue
        if lock is not None and lock.thread_local and lock._lock_state.is_held_by(owner, lease):
            raise lock_state.errors.LockError(
                f"lock {lock_state.key!r} is held by this caller already, by another lock object: it would"
                " wait for itself",
                lock_state.key,
            )


def _beside_other_side(
    lock_state: LockState, owner: int, options: AcquireOptions, first: Votes | None
) -> tuple[LockSpec, Votes | None]:
    """What to acquire on this side of a read-write lock, if the caller has the other side: a writer may
    read as well. Also returns the votes of the earlier attempt, if they still count.

    Raises:
        LockError: the caller reads, and would wait for itself to write.
    """
    layout, spec = lock_state.layout, lock_state.spec
    assert layout.other_side is not None
    leases = leases_of(lock_state.engine, lock_state.key, layout.other_side, owner)
    other = next((lease for lease in leases if lease.held), None)
    if other is None:
        return spec, first
    if layout.is_shared:
        lock_state.holders.note_reentry(other)
        return spec._replace(new_token=partial(layout.token_beside, other.value)), None
    if options.blocking and options.timeout != 0:
        raise lock_state.errors.LockError(
            f"lock {lock_state.key!r} is held by this caller for reading: release that before writing, or it"
            " would wait for itself",
            lock_state.key,
        )
    return spec, first
