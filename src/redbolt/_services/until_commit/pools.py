"""Makes sure that the holder of a lock can get a connection from SQLAlchemy's pool.

Callers that query before they lock keep their connections while they wait, and can exhaust the pool. A holder
without a connection would then wait for them, while they wait for its lock. A pool is in one of two modes:

1. Until somebody has waited with a connection, no waiter has one: a transaction returns an unused connection
   before it acquires a further lock.
2. From then on, every holder has one: a new holder connects at once, and keeps its connection.

In both modes, a transaction does not connect before its first lock. If the pool is full and a waiter has a
connection, a new holder releases its new lock, connects, and waits for the lock again.

This protects neither a holder's second session, nor a transaction that held a lock when the mode changed.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import Engine, Pool, QueuePool
from sqlalchemy.orm import Session

from redbolt._base.clock import now_ns
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.leases import undo
from redbolt._services.until_commit.commits import await_result
from redbolt._services.until_commit.connection_reservation import Reservation, has_ended
from redbolt._services.until_commit.locks import (
    AnyLock,
    TransactionLocks,
    acquire_timeout,
    transaction_ended_error,
)

__all__ = ["acquire_with_connection"]


class _ConnectingHolder(NamedTuple):
    """A holder that is waiting for a connection. ``is_queued`` is true if it found the pool full."""

    lock: AnyLock
    lease: Lease
    is_queued: bool


class _PoolState:
    """What is known about the users of one pool.

    Attributes:
        waiters: the transactions that are waiting for a lock while they have a connection from the pool.
        connecting: by transaction, the new locks of holders that are waiting for a connection.
        has_had_waiter: whether somebody has ever waited with a connection, which selects the second mode.
    """

    def __init__(self) -> None:
        self.waiters: set[TransactionLocks] = set()
        self.connecting: dict[TransactionLocks, _ConnectingHolder] = {}
        self.has_had_waiter = False

    def release_blocked_holders(self, pool: Pool) -> None:
        """Release the new locks of holders that may be waiting for the connections of waiters."""
        if not self.waiters:
            return
        for locks, (lock, lease, is_queued) in self.connecting.copy().items():
            # A failed or cancelled connect makes room in the pool, but wakes nobody in the pool's queue.
            is_blocked = is_queued or _is_full(pool)
            if is_blocked and self.connecting.pop(locks, None) is not None and not lease._inherited:
                undo(lock, lease, lock._lock_engine)


_pool_states: Final[weakref.WeakKeyDictionary[Pool, _PoolState]] = weakref.WeakKeyDictionary()


def acquire_with_connection(
    lock: AnyLock,
    locks: TransactionLocks,
    acquire: Callable[[float], Any],
    run_sync: Callable[[Callable[[], object]], Any],
) -> CallGenerator:
    """Acquire a lock for a session's transaction, and return the lease.

    Args:
        lock: the lock.
        locks: the locks of the transaction.
        acquire: acquires the lock within a timeout, and returns the lease.
        run_sync: makes a call to SQLAlchemy's blocking API.
    """
    call = _AcquireCall(lock, locks, acquire, run_sync)
    engine = _engine_of(locks.target.session)
    if engine is None or engine.pool in _queried_pools(locks):
        return call.acquire()

    pool = engine.pool
    if not isinstance(pool, QueuePool) or not _capacity(pool):  # nobody waits for such a pool
        return call.acquire()
    return call.acquire_and_connect(engine, pool)


class _AcquireCall:
    """One call of ``hold_until_commit``. The arguments are those of `acquire_with_connection`."""

    def __init__(
        self,
        lock: AnyLock,
        locks: TransactionLocks,
        acquire: Callable[[float], Any],
        run_sync: Callable[[Callable[[], object]], Any],
    ) -> None:
        self._lock = lock
        self._locks = locks
        self._acquire = acquire
        self._run_sync = run_sync
        self._waiting_pool_states: set[_PoolState] = set()

    @property
    def _reservation(self) -> Reservation:
        return Reservation.of(self._locks.target)

    def acquire(self, elapsed: float = 0.0) -> CallGenerator:
        """Acquire the lock for the transaction, with a timeout that is shorter by ``elapsed`` seconds."""
        try:
            with self._locks.acquiring(self._lock, on_wait=self._note_wait):
                lease = yield partial(self._acquire, max(0.0, acquire_timeout(self._lock) - elapsed))
        finally:
            while self._waiting_pool_states:
                self._waiting_pool_states.pop().waiters.discard(self._locks)

        if self._reservation.pools:
            yield self._blocking_step(self._reservation.cancel_if_dead)
        yield from self._check_transaction()
        return lease

    def acquire_and_connect(self, engine: Engine, pool: QueuePool) -> CallGenerator:
        """Acquire the lock for a transaction that has not queried the pool, by the module's rules."""
        state = _state_of(pool)
        locks = self._locks
        began_ns = now_ns()
        is_first_lock = locks.is_empty()

        try:
            yield from self._prepare_connection(engine, state)
            elapsed = (now_ns() - began_ns) / 1e9 if self._reservation.pools else 0.0
            has_released = False
            while True:
                lease = yield from self.acquire(elapsed)
                if not self._must_connect_now(pool, state, is_first_lock):
                    return lease
                if (yield from self._connect_as_holder(engine, state, lease)):
                    return lease

                # If other pages had filled the pool, one holder after another would come to wait with a
                # connection, and fill it for good. So the first retry keeps none in that case.
                if not has_released and 2 * len(state.waiters) <= _capacity(pool):
                    yield self._blocking_step(self._reservation.cancel)
                has_released = True
                elapsed = (now_ns() - began_ns) / 1e9
        except Exception:
            if self._reservation.pools and locks.is_empty():
                yield self._blocking_step(self._reservation.cancel)
            raise

    def _prepare_connection(self, engine: Engine, state: _PoolState) -> CallGenerator:
        """Before a further lock, make sure of a connection in the second mode, or return it in the first."""
        reservation = self._reservation
        if state.has_had_waiter and not self._locks.is_empty():
            if not reservation.pools:
                yield self._blocking_step(reservation.reserve, engine)
        elif reservation.pools:
            yield self._blocking_step(reservation.cancel)

    def _must_connect_now(self, pool: QueuePool, state: _PoolState, is_first_lock: bool) -> bool:
        """Return whether the new holder must connect now, while it can still release its lock."""
        is_mock = self._locks.lease_of(self._lock) is None
        if is_mock or self._reservation.pools:
            return False
        # The first mode connects only on a busy pool, and not for a cart, which would return the connection.
        return state.has_had_waiter or (is_first_lock and pool.size() <= pool.checkedout())

    def _connect_as_holder(self, engine: Engine, state: _PoolState, lease: Lease) -> CallGenerator:
        """Reserve a connection, and return whether the new lock is still held. The
        application has not used that lock yet, so a waiter may release it in the meantime.
        """
        is_connected = False
        try:
            state.connecting[self._locks] = _ConnectingHolder(self._lock, lease, _is_full(engine.pool))
            state.release_blocked_holders(engine.pool)
            yield self._blocking_step(self._reservation.reserve, engine)
            is_connected = True
        finally:
            is_held = state.connecting.pop(self._locks, None) is not None and is_connected
            if not is_held:
                self._locks.discard(self._lock)
        yield from self._check_transaction()
        return is_held

    def _check_transaction(self) -> CallGenerator:
        """Release the locks and raise LockError if another thread or task has ended the transaction."""
        if has_ended(self._locks.target):
            yield self._blocking_step(self._locks.release, 0, await_result)
            raise transaction_ended_error(self._lock)

    def _note_wait(self) -> None:
        for pool in _queried_pools(self._locks) | self._reservation.pools:
            state = _state_of(pool)
            self._waiting_pool_states.add(state)
            state.waiters.add(self._locks)
            state.has_had_waiter = True
            state.release_blocked_holders(pool)

    def _blocking_step(self, function: Callable[..., object], *args: object) -> Callable[[], Any]:
        """Return the step that calls a function which uses SQLAlchemy's blocking API."""
        return partial(self._run_sync, partial(function, *args))


def _engine_of(session: Session) -> Engine | None:
    """Return the engine that the session will use, if that is known before its first query."""
    try:
        binds = {session.get_bind()}
    except Exception:  # a subclass that routes by model may raise any error
        binds = set(session.binds.values())
    bind = binds.pop() if len(binds) == 1 else None
    return bind if isinstance(bind, Engine) else None


def _capacity(pool: QueuePool) -> int:
    """Return how many connections the pool can lend at once; 0 if it has no limit."""
    max_overflow: int = getattr(pool, "_max_overflow", 0)
    return 0 if max_overflow < 0 else pool.size() + max_overflow


def _is_full(pool: Pool) -> bool:
    return isinstance(pool, QueuePool) and 0 < _capacity(pool) <= pool.checkedout()


def _queried_pools(locks: TransactionLocks) -> set[Pool]:
    return {connection.engine.pool for connection, *_ in list(locks.target._connections.values())}


def _state_of(pool: Pool) -> _PoolState:
    return _pool_states.get(pool) or _pool_states.setdefault(pool, _PoolState())
