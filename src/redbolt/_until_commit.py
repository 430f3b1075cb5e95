"""The locks that a database transaction holds: the part of ``hold_until_commit`` that frameworks share.

A transaction may end in another thread or task. So each lease is handed over right after the acquire, and is
adopted by whichever thread or task ends the transaction.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, cast

from redbolt._engine.drivers import run
from redbolt._holders.loss_messages import explain_loss
from redbolt._holders.open_transaction import held_until_commit
from redbolt._holders.requests import note_transaction_lease
from redbolt._lock.asyncio import AsyncLock
from redbolt._lock.sync import SyncLock
from redbolt._operations.acquire import raise_timeout
from redbolt._operations.leases import undo
from redbolt.errors import LockLost, quoted
from redbolt.lease import Lease

__all__ = ["AnyLock", "TransactionLocks", "check_type", "wait_limit"]

AnyLock: TypeAlias = SyncLock | AsyncLock

_ATTRIBUTE: Final = "_redbolt_locks"
_EXTRA_WAIT: Final = 1.0  # seconds, so that a waiter outlasts the lease of a holder that has crashed
_log = logging.getLogger("redbolt")


def check_type(lock: object, expected: type[AnyLock]) -> None:
    """Raise a TypeError that names the alternative, unless the lock has the expected type."""
    if issubclass(type(lock), expected):
        return

    module = "redbolt" if expected is SyncLock else "redbolt.asyncio"
    names = {part for base in type(lock).__mro__ for part in (*base.__module__.split("."), base.__name__)}
    if "mock" in names:
        advice = "patch hold_until_commit itself, or use redbolt.local.isolated_locks"
    elif "sql" in names:
        advice = "acquire an SQL lock as usual, and call lock.verify() in the transaction"
    elif "zookeeper" in names:
        advice = "commit inside the `with` block of a ZooKeeper lock"
    elif "MultiLock" in names:
        advice = "call it once for each lock, sorted by name"
    elif "ReadWriteLock" in names:
        advice = "pass lock.read or lock.write"
    else:
        advice = f"pass {module}.Lock(client, name), or another Redis lock of {module} that has a lease"
    given = f"{type(lock).__module__}.{type(lock).__qualname__}"
    raise TypeError(f"hold_until_commit cannot hold a {given}: {advice}")


def wait_limit(lock: AnyLock) -> float:
    """The wait is never unlimited, because the database cannot detect a deadlock that involves this lock."""
    if lock.blocking_timeout is not None:
        return lock.blocking_timeout
    return lock._lease_terms.lease_ms / 1000 + _EXTRA_WAIT


class _Held(NamedTuple):
    lock: AnyLock
    lease: Lease
    depth: int  # how many transactions of a test framework enclose the one that holds it


class TransactionLocks:
    """The locks of one transaction.

    While there are any, some methods of the ``target``, a connection or a transaction, are wrapped on that
    one object. Each of the ``hooks`` gets this object, the original method, and the arguments of the call.
    """

    def __init__(self, target: Any, hooks: Mapping[str, Callable[..., Any]]) -> None:
        self._held: dict[object, _Held] = {}
        self.target = target
        self._hooks = hooks
        self._wrappers: dict[str, tuple[object, object]] = {}  # each with the attribute that it replaced

    @classmethod
    def of(cls, target: object, hooks: Mapping[str, Callable[..., Any]]) -> TransactionLocks:
        return vars(target).get(_ATTRIBUTE) or cls(target, hooks)

    def lease_of(self, lock: AnyLock) -> Lease | None:
        """The transaction's lease of this lock, whichever object has acquired it."""
        held = self._held.get(_identity(lock))
        if held is not None and held.lock._lock_layout.is_shared and not lock._lock_layout.is_shared:
            message = f"the transaction shares lock {quoted(held.lease.key)}: take the write lock first"
            raise lock._lock_errors.LockError(message, held.lease.key)
        return None if held is None else held.lease

    def acquire(self, lock: SyncLock, depth: int = 0) -> Lease:
        with self.acquiring(lock, depth):
            if not lock.acquire(blocking_timeout=wait_limit(lock)):
                lock._refused_by_mock(lock.acquire)
                run(raise_timeout(lock, lock._lock_engine), lock._lock_engine)
            return cast(Lease, lock.lease)

    @contextmanager
    def acquiring(self, lock: AnyLock, depth: int = 0) -> Iterator[None]:
        """Take over the lease that the caller acquires in this block."""
        if lock.thread_local and lock.held:
            raise lock._lock_errors.LockError(
                f"this caller already holds lock {quoted(lock._server_key)} outside the transaction: call"
                " hold_until_commit instead of `with lock`, or commit inside that block",
                lock._server_key,
            )

        reset = held_until_commit.set(True)
        try:
            yield
        finally:
            held_until_commit.reset(reset)

        if (lease := lock.lease) is not None:  # None if `acquire` is a mock
            self._held[_identity(lock)] = _Held(lock, lease, depth)
            self._wrap()
            note_transaction_lease(lease)
            lease.hand_over()

    def check(self, depth: int = 0) -> None:
        """Raise LockLost if a lease is known to be lost. No request is sent."""
        for lock, lease, lock_depth in self._held.values():
            if lock_depth >= depth and not lease.held:
                reason = lease.lost_reason or "it was released"
                message = f"lock {lease.key!r} was lost before the commit, so nothing was committed: {reason}"
                raise lock._lock_errors.LockLost(explain_loss(lease, message), lease.key)

    def release(self, depth: int = 0, await_result: Callable[[Any], object] | None = None) -> None:
        """Release the locks. Errors are logged, since the transaction's outcome stands.

        Asyncio locks need ``await_result``, which runs the coroutine of a release to its end.
        """
        ending = self._take(depth)
        try:
            for lock, lease, _ in ending:
                try:
                    if reason := lease.lost_reason:
                        explain_loss(lease, f"lock {lease.key!r} was lost during its transaction: {reason}")
                    elif lease.offered is not None:
                        lock.adopt(lease)
                        pending = lock.release()
                        if pending is not None and await_result is not None:
                            await_result(pending)
                except LockLost:
                    pass  # the logger redbolt.lost has reported it
                except Exception as error:
                    _log.warning("lock %s was not released cleanly: %s", quoted(lease.key), error)
        finally:
            _release_in_background(ending)

    def let_expire(self) -> None:
        """Stop the renewals, but keep the locks: the database may still be executing the commit."""
        for held in self._take():
            held.lease.abandon()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # the transaction was dropped, so it can no longer commit
            _release_in_background(list(self._held.values()))

    def _take(self, depth: int = 0) -> list[_Held]:
        ending = [identity for identity, held in reversed(self._held.items()) if held.depth >= depth]
        taken = [self._held.pop(identity) for identity in ending]
        if not self._held:
            self._unwrap()
        return taken

    def _wrap(self) -> None:
        attributes = vars(self.target)
        attributes[_ATTRIBUTE] = self
        for name in self._hooks.keys() - self._wrappers.keys():
            wrapper = partial(self._hooks[name], self, getattr(self.target, name))
            self._wrappers[name] = wrapper, attributes.get(name)
            attributes[name] = wrapper

    def _unwrap(self) -> None:
        attributes = vars(self.target)
        if attributes.get(_ATTRIBUTE) is self:
            del attributes[_ATTRIBUTE]
        while self._wrappers:
            name, (wrapper, replaced) = self._wrappers.popitem()
            if attributes.get(name) is wrapper:  # else a mock or a tracer has wrapped it again
                del attributes[name]
                if replaced is not None:
                    attributes[name] = replaced


def _identity(lock: AnyLock) -> object:
    return lock._lock_profile.servers, lock._server_key


def _release_in_background(ending: list[_Held]) -> None:
    """Delete the remaining tokens without waiting, which also works in a finalizer or a cancelled task."""
    for lock, lease, _ in ending:
        if not lease.ended and not lease.inherited:
            undo(lock, lease, lock._lock_engine)
