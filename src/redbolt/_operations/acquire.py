"""Acquires a lock that is not simply free: waits for it, unless its holder would wait for itself."""

from __future__ import annotations

from functools import partial
from typing import NoReturn, cast

from redbolt._base.clock import NEVER, now_ns
from redbolt._clients.sameness import addresses_of, other_spellings, spellings
from redbolt._engine import is_of_slot
from redbolt._engine.drivers import Attempt, LockSpec, Operation, Sender, Sleep
from redbolt._engine.outcomes import foreign_key, unavailable_error
from redbolt._holders.callers import Caller
from redbolt._operations import leases
from redbolt._operations.fair import wait_in_server_queue
from redbolt._operations.fence import agree, count_again
from redbolt._operations.late_grants import give_up, hold_if_valid
from redbolt._operations.lock_object import RedisLock
from redbolt._operations.once import OnceLayout, acquire_run
from redbolt._operations.ownership import is_held_by
from redbolt._operations.queries import find_holder
from redbolt._operations.reenter import acquire_again
from redbolt._profile.options import AcquireOptions
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._waiting.queue import Queue
from redbolt._waiting.turn import Turn
from redbolt._waiting.waiter import Piggyback, Waiter
from redbolt._waiting.yielding import has_yielded, let_others_go_first
from redbolt.errors import LockError
from redbolt.lease import Lease

__all__ = ["acquire", "raise_timeout"]

_LEAST_WAIT = 0.01  # with less time, a caller tries before it looks for a queue on the server
_SOON = 0.5  # a holder may wait for its own lease if it ends within this many seconds


def acquire(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    options: AcquireOptions | None = None,
    piggyback: Piggyback | None = None,
    *,
    started_ns: int = 0,
    spec: LockSpec | None = None,
) -> Operation[bool]:
    """Go on with an acquire whose first attempt was not granted, or was not sent: enter the lock again, or
    wait in the queue. A quorum also agrees on the fence. The lease is valid when this returns True.

    Args:
        lock: the lock.
        engine: sends the commands: an engine, or that of an event loop.
        lease: the lease that the caller gets; see `redbolt._operations.leases.new_lease`.
        options: the options of this acquire. Default: those of the lock.
        piggyback: what a transaction reads in the request that gives it the lock.
        started_ns: when the caller began to wait. Default: with the first attempt.
        spec: the arguments of the attempts. Default: those of the lock.

    Returns:
        True if the lock was acquired, False if another client still holds it.
    """
    once = partial(
        _until_valid, lock, engine, lease, options or lock._acquire_options(), piggyback, started_ns, spec
    )
    if isinstance(lock._lock_layout, OnceLayout):
        return acquire_run(lock, lock._lock_layout, engine, once)
    return once()


def _until_valid(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    options: AcquireOptions,
    piggyback: Piggyback | None,
    started_ns: int,
    spec: LockSpec | None,
) -> Operation[bool]:
    """Acquire the lock, and do so again while there is time if the lease has expired before it is used."""
    first, layout = lease._votes, lock._lock_layout
    started_ns = started_ns or (now_ns() if first is None else first.started_ns)
    if first is not None and first.verdict == GRANTED and not lease.value:
        hold_if_valid(lock, lease, first)

    may_repeat_run = True
    while True:
        if not lease.value and not (
            yield from _acquire(lock, engine, lease, options, piggyback, started_ns, spec)
        ):
            return False
        if not lease.value:  # it has entered again, with the lease that it had
            return True
        if not lease.fence_agreed:
            yield from _agree_on_fence(lock, engine, lease)
        if lock._lock_steps.is_held(lease):
            return True

        give_up(lock, lease, engine, spec)
        if isinstance(layout, OnceLayout) and may_repeat_run:  # other hosts have left the run to this one
            may_repeat_run = False
            layout.began_ns = now_ns()
        elif not _has_time(options, started_ns) or (piggyback is not None and piggyback.run is not None):
            return False


def _has_time(options: AcquireOptions, started_ns: int) -> bool:
    """Whether a caller still waits. One that counts its tries has spent more time than their pauses allow."""
    if not options.blocking or options.retry.count is not None:
        return False
    return options.timeout is None or now_ns() < started_ns + int(options.timeout * 1e9)


def _agree_on_fence(lock: RedisLock, engine: Sender, lease: Lease) -> Operation[None]:
    if is_of_slot(lock._lock_engine):
        yield from count_again(engine, lock._lock_spec, lease, lock._lock_layout.is_owner(lease))
    if not lease.fence_agreed and lease.held:
        yield from agree(engine, lock._lock_spec, lease.fence or 0)


def _acquire(
    lock: RedisLock,
    engine: Sender,
    lease: Lease,
    options: AcquireOptions,
    piggyback: Piggyback | None,
    started_ns: int,
    spec: LockSpec | None,
) -> Operation[bool]:
    caller, layout, take = lease._caller, lock._lock_layout, partial(hold_if_valid, lock, lease)
    first, lease._votes = lease._votes, None
    retry, blocking, timeout, token = options
    beside = None if not layout.side else _other_side(lock, caller, options)
    if first is not None and first.verdict == REFUSED and not blocking and beside is None:
        return False
    before, queue = lock._lock_steps.lease_of(lock, caller), lock._lock_steps.queue_of(lease)
    spec = spec or lock._lock_spec
    if beside is not None:  # the others wait for this caller to stop writing
        spec, first = spec._replace(new_token=partial(layout.token_beside, beside.value)), None
    if first is None and before is not None and is_held_by(caller, before):
        if not layout.is_reentrant:
            return _refuse_holder(lock, options)
        if (yield from acquire_again(lock, engine, before, options)):
            if not lease._is_of_block:
                leases.guard(lock, before)
            return True
    label = lease._label or leases.label_of(lock, caller)
    new_token = partial(lock._lock_steps.new_token, label) if label else None
    may_yield = first is None and beside is None and not _may_join(options)
    if may_yield and not (yield from _yield_briefly(lock, engine, queue, spec, options, started_ns)):
        return False
    if first is None and (beside is not None or _may_try_at_once(lease, queue, engine, options, started_ns)):
        reads = piggyback or Piggyback(b"", 0)
        first = lease._votes = spec.votes(engine, reads.commands, reads.count)
        if (yield Attempt(first, spec.arguments(new_token() if new_token and token is None else token))):
            take(first)
            reads.receive(first.token, first)
            if queue is not None:
                queue.forget_rivals()
            return True
        lease._votes = None
    if not blocking:
        if first is not None and first.verdict == REFUSED:
            return False
        raise unavailable_error(engine, first, spec, "cannot acquire")
    as_reentrant = lock._lock_profile.servers, lock._server_key, b""
    may_hold = spellings or lock._server_key in lease._table.leases or as_reentrant in caller.reentrant
    if timeout is None and retry.count is None and may_hold:
        _refuse_wait_for_itself(lock, caller)
    deadline_ns = None if timeout is None else started_ns + int(timeout * 1e9)
    settings = lock._lock_profile.options
    if layout.patience_ms:
        in_turn = wait_in_server_queue(
            lock,
            engine,
            options,
            first,
            started_ns=started_ns,
            deadline_ns=deadline_ns,
            got=take,
        )
        return (yield from in_turn)
    # Neither a fence nor the confirmation of replicas comes with a hand-off.
    accepts_handoff = token is None and not (settings.fence or settings.replicas or layout.reads)
    if not settings.local_queue or beside is not None:
        queue = lock._new_queue()
    else:
        queue = vars(lock)["_own_queue"] = queue or lock._wait_queue
    while True:
        waiter = Waiter(spec, engine, accepts_handoff, piggyback, new_token)
        if caller.may_wait is not None and not caller.may_wait(waiter):
            return False
        turn = Turn(
            engine,
            queue,
            waiter,
            retry,
            take,
            started_ns=started_ns,
            deadline_ns=deadline_ns,
            token=token,
            waiting=settings.waiting,
        )
        acquired = yield from turn.wait(first)
        if acquired or not waiter.dismissed or (piggyback is not None and piggyback.run is not None):
            return acquired
        first = None


def _may_join(options: AcquireOptions) -> bool:
    """Whether the caller waits long enough to join the queue on the server."""
    retry, blocking, timeout, _ = options
    return blocking and retry.count is None and (timeout is None or timeout > _LEAST_WAIT)


def _yield_briefly(
    lock: RedisLock,
    engine: Sender,
    queue: Queue | None,
    spec: LockSpec,
    options: AcquireOptions,
    started_ns: int,
) -> Operation[bool]:
    """After a run of turns, let others go before a caller that joins no queue. False if it has to give up."""
    if queue is None or queue.waiters or not has_yielded(queue, started_ns):
        return True
    if not (yield from let_others_go_first(engine, queue, spec, lock._lock_profile.options.waiting)):
        return True

    retry, blocking, timeout, _ = options
    if not blocking or retry.count == 1:
        return False
    deadline_ns = NEVER if timeout is None else started_ns + int(timeout * 1e9)
    pause_ns = NEVER if retry.count is None else int(retry.pause(1) * 1e9)
    yield Sleep(min(now_ns() + pause_ns, deadline_ns))
    return now_ns() < deadline_ns


def _may_try_at_once(
    lease: Lease, queue: Queue | None, engine: Sender, options: AcquireOptions, now: int
) -> bool:
    """Whether to try before waiting. Earlier waiters have priority, unless the caller does not wait."""
    _, blocking, timeout, token = options
    has_line = queue is not None and (queue.waiters or (queue.is_hot(now) and _may_join(options)))
    is_wanted = has_line or leases.is_busy(lease)
    if is_wanted and blocking and timeout != 0:
        return False
    return token is None or not engine.pending(token)


def raise_timeout(lock: RedisLock, engine: Sender) -> Operation[NoReturn]:
    """Raise the LockTimeout of a ``with`` statement that did not acquire the lock, with the reason."""
    found = yield from foreign_key(engine, lock._lock_spec, not lock._lock_layout.is_shared)
    why = found or "somebody else holds it"
    if not found and lock._lock_layout.holder_query is not None:
        try:
            holder = yield from find_holder(lock, engine)
        except LockError:
            holder = None
        if holder is not None:
            why += f": {holder}"
    raise lock._lock_errors.LockTimeout(
        f"lock {lock._server_key!r} was not acquired in the time given: {why}", lock._server_key
    )


def _refuse_holder(lock: RedisLock, options: AcquireOptions) -> bool:
    """Refuse an acquire by the current holder, because the lock is not reentrant.

    Raises:
        LockError: the acquire would wait, and the holder would wait for itself.
    """
    if not options.blocking or options.timeout == 0:
        return False
    if lock._lock_layout.is_shared:
        raise lock._lock_errors.LockError(
            f"this caller holds a permit of {lock._server_key!r} through this object already: take another"
            " one through another object",
            lock._server_key,
        )
    raise lock._lock_errors.LockError(
        f"lock {lock._server_key!r} is held by this caller already, and is not reentrant: it would wait for"
        " itself",
        lock._server_key,
    )


def _refuse_wait_for_itself(lock: RedisLock, caller: Caller) -> None:
    """Check that a caller that waits without a limit does not hold the lock through another object. A
    lease that is not renewed and ends within `_SOON` seconds is permitted.

    Raises:
        LockError: the caller holds the lock, and would wait for itself.
    """
    profile = lock._lock_profile
    reentrant = caller.reentrant.get((profile.servers, lock._server_key, b"")) if profile.is_plain else None
    for lease in [reentrant] if reentrant is not None else profile.table.leases_of(lock._server_key):
        if not is_held_by(caller, lease) or not caller.is_calling():  # a task may wait for another
            continue
        other = lease.lock
        if other is not None and other.thread_local and (lease.renewed or lease.left() > _SOON):
            raise lock._lock_errors.LockError(
                f"lock {lock._server_key!r} is held by this caller already, by another lock object: it would"
                " wait for itself",
                lock._server_key,
            )


def _other_side(lock: RedisLock, caller: Caller, options: AcquireOptions) -> Lease | None:
    """The write lease of a caller that wants to read as well; else None.

    Raises:
        LockError: the caller reads, and would wait for itself to write.
    """
    servers, layout = lock._lock_profile.servers, lock._lock_layout
    same = set(map(addresses_of, (servers, *other_spellings(servers))))
    for (where, key, side), other in caller.reentrant.copy().items():
        if (
            key != lock._server_key
            or side in (b"", layout.side)
            or addresses_of(where) not in same
            or not other.held
        ):
            continue
        if layout.is_shared:
            caller.note_reentry(other)
            return cast("Lease", other)
        if options.blocking and options.timeout != 0:
            raise lock._lock_errors.LockError(
                f"lock {lock._server_key!r} is held by this caller for reading: release that before writing,"
                " or it would wait for itself",
                lock._server_key,
            )
    return None
