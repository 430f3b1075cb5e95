"""The locks that a database transaction holds: the part of ``hold_until_commit`` that frameworks share.

A transaction may end in another thread or task. So each lease is handed over right after the acquire, and is
adopted by whichever thread or task ends the transaction.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from typing import Any, Final, NamedTuple, cast

from redbolt._locks.holders.open_transaction import held_until_commit
from redbolt._locks.holders.units_of_work import note_transaction_lease
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.base.sync import SyncLock
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.operations.acquire import raise_timeout, would_wait_for_itself
from redbolt._locks.redis.operations.leases import undo
from redbolt._redis.engine.drivers import run
from redbolt.errors import LockError, LockLost, quoted

__all__ = [
    "AnyLock",
    "TransactionLocks",
    "acquire",
    "acquire_timeout",
    "check_attributes",
    "check_type",
    "transaction_ended_error",
]

type AnyLock = SyncLock | AsyncLock

_LOCKS_ATTRIBUTE: Final = "_redbolt_locks"
_ACQUIRE_TIMEOUT_MARGIN: Final = (
    1.0  # seconds, so that a waiter outlasts the lease of a holder that has crashed
)
_log = logging.getLogger("redbolt")


def check_type(lock: object, expected: type[AnyLock]) -> None:
    """Raise a TypeError that names the alternatives, unless the lock has the expected type."""
    if issubclass(type(lock), expected):
        return

    module = "redbolt" if expected is SyncLock else "redbolt.asyncio"
    raise TypeError(
        f"hold_until_commit cannot hold a {type(lock).__module__}.{type(lock).__qualname__}: pass"
        f" {module}.Lock(client, name), or another single Redis lock that has a lease (lock.write of a"
        " ReadWriteLock, each lock of a MultiLock). With an SQL lock, call lock.verify() in the transaction;"
        " with any other lock, commit inside its `with` block. In tests, use redbolt.local.isolated_locks"
    )


def check_attributes(lock: AnyLock, target: object, names: Iterable[str]) -> None:
    """Raise SetupError if a framework's object lacks an attribute that the commit will need."""
    for name in names:
        if not hasattr(target, name):
            raise lock._lock_errors.SetupError(
                f"hold_until_commit does not support this version of {target.__module__}, which lacks"
                f" {name!r}: upgrade redbolt, or commit inside a `with lock` block",
                lock._server_key,
            )


def acquire(lock: SyncLock, timeout: float) -> Lease:
    """Acquire a lock within ``timeout`` seconds, or raise LockTimeout."""
    if not lock.acquire(blocking_timeout=timeout):
        lock._raise_timeout_if_mocked(lock.acquire)
        run(raise_timeout(lock, lock._lock_engine), lock._lock_engine)
    return cast(Lease, lock.lease)


def transaction_ended_error(lock: AnyLock) -> LockError:
    """Return the error for a transaction that ended during the wait for the lock."""
    caller = "task" if isinstance(lock, AsyncLock) else "thread"
    message = f"another {caller} ended the transaction while hold_until_commit waited for the lock"
    return lock._lock_errors.LockError(message, lock.name)


def acquire_timeout(lock: AnyLock) -> float:
    """Return the acquire timeout in seconds. It is always finite, because the database cannot detect a
    deadlock that involves this lock.
    """
    if lock.blocking_timeout is not None:
        return lock.blocking_timeout
    return lock._lease_terms.lease_ms / 1000 + _ACQUIRE_TIMEOUT_MARGIN


class _HeldLock(NamedTuple):
    lock: AnyLock
    lease: Lease
    depth: int  # the number of test-framework transactions around the transaction that holds the lock


class TransactionLocks:
    """The locks of one transaction.

    While there are any, some methods of the ``target``, a connection or a transaction, are wrapped on that
    one object. Each of the ``hooks`` gets this object, the original method, and the arguments of the call.
    """

    def __init__(self, target: Any, hooks: Mapping[str, Callable[..., Any]]) -> None:
        self._held: dict[object, _HeldLock] = {}
        self.target = target
        self._hooks = hooks
        self._wrappers: dict[str, tuple[object, object]] = {}  # method name -> (wrapper, original)
        self._running_commits: list[None] = []  # a counter that threads can change atomically

    @classmethod
    def of(cls, target: object, hooks: Mapping[str, Callable[..., Any]]) -> TransactionLocks:
        return vars(target).get(_LOCKS_ATTRIBUTE) or cls(target, hooks)

    def lease_of(self, lock: AnyLock) -> Lease | None:
        """The transaction's lease of this lock, whichever object has acquired it."""
        held = self._held.get(_identity_of(lock))
        if held is not None and held.lock._lock_layout.is_shared and not lock._lock_layout.is_shared:
            message = f"the transaction holds {quoted(held.lease.key)} for reading: take the write lock first"
            raise lock._lock_errors.LockError(message, held.lease.key)
        return None if held is None else held.lease

    @contextmanager
    def acquiring(
        self, lock: AnyLock, depth: int = 0, on_wait: Callable[[], object] = bool
    ) -> Iterator[None]:
        """Take over the lease that the caller acquires in this block. ``on_wait`` is called if the acquire
        has to wait.
        """
        check_attributes(lock, self.target, self._hooks)
        _check_self_deadlock(lock)
        reset = held_until_commit.set(on_wait)
        try:
            yield
        finally:
            held_until_commit.reset(reset)

        if (lease := lock.lease) is not None:  # None if `acquire` is a mock
            self._held[_identity_of(lock)] = _HeldLock(lock, lease, depth)
            self._install_hooks()
            note_transaction_lease(lease, lock._lock_profile.servers)
            lease.hand_over()

    def is_empty(self) -> bool:
        """Whether the transaction holds no lock."""
        return not self._held

    @contextmanager
    def committing(self) -> Iterator[None]:
        """Keep the locks during a commit, even if another thread or task tries to end the transaction. The
        caller must release them afterwards, or let them expire.
        """
        self._running_commits.append(None)
        try:
            yield
        finally:
            self._running_commits.pop()

    def check(self, depth: int = 0) -> None:
        """Raise LockLost if a lease is known to be lost. No request is sent."""
        for lock, lease, _ in map(self._held.__getitem__, reversed(self._identities_from_depth(depth))):
            if not lease.held:
                reason = lease._lost_reason or "it was released"
                # Autocommit can be set on the driver, where the framework does not see it, so always name it.
                message = (
                    f"lock {lease.key!r} was lost before the commit, so the transaction is rolled back"
                    f" (statements in autocommit mode are not): {reason}"
                )
                raise lock._lock_errors.LockLost(explain_loss(lease, message), lease.key)

    def release(self, depth: int = 0, await_result: Callable[[Any], object] | None = None) -> None:
        """Release the locks. Errors are logged, since the transaction's outcome stands.

        Asyncio locks need ``await_result``, which runs the coroutine of a release to its end. Nothing is
        released while a commit is running.
        """
        if self._running_commits:
            return
        held_locks = self._pop_locks(depth)
        try:
            for lock, lease, _ in held_locks:
                try:
                    if reason := lease._lost_reason:
                        explain_loss(lease, f"lock {lease.key!r} was lost during its transaction: {reason}")
                    elif lease._offered is not None:
                        lock.adopt(lease)
                        pending = lock.release()
                        if pending is not None and await_result is not None:
                            await_result(pending)
                except LockLost:
                    pass  # the logger redbolt.lost has reported it
                except Exception as error:
                    _log.warning("lock %s was not released cleanly: %s", quoted(lease.key), error)
        finally:
            _release_in_background(held_locks)

    def stop_renewals(self) -> None:
        """Keep the locks for the transaction, but let them expire unless it ends. A running commit keeps its
        renewals.
        """
        if not self._running_commits:
            for held in list(self._held.values()):
                held.lease._abandon()

    def let_expire(self) -> None:
        """Stop the renewals, but keep the locks: the database may still be executing the commit."""
        leases = [held.lease for held in self._pop_locks()]
        for lease in leases:
            lease._abandon()
        for lease in leases:
            _log.warning(
                "lock %s is left to expire in %.0f s, because the database has not confirmed the COMMIT and"
                " may still complete it",
                quoted(lease.key),
                lease.left(),
            )

    def discard(self, lock: AnyLock) -> None:
        """Release one lock without waiting for the servers."""
        held = self._held.pop(_identity_of(lock), None)
        if not self._held:
            self._remove_hooks()
        _release_in_background([] if held is None else [held])

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # the transaction was dropped, so it can no longer commit
            _release_in_background(list(self._held.values()))

    def _identities_from_depth(self, depth: int) -> list[object]:
        """Return the identities of the locks at ``depth`` or deeper, newest first. They are always the newest
        ones, so the end of a savepoint need not look at the others.
        """
        return list(takewhile(lambda identity: self._held[identity].depth >= depth, reversed(self._held)))

    def _pop_locks(self, depth: int = 0) -> list[_HeldLock]:
        taken = [self._held.pop(identity) for identity in self._identities_from_depth(depth)]
        if not self._held:
            self._remove_hooks()
        return taken

    def _install_hooks(self) -> None:
        attributes = vars(self.target)
        attributes[_LOCKS_ATTRIBUTE] = self
        for name in self._hooks.keys() - self._wrappers.keys():
            replaced = attributes.get(name)
            wrapper = partial(self._hooks[name], self, replaced or partial(self._call_method, name))
            self._wrappers[name] = wrapper, replaced
            attributes[name] = wrapper

    def _call_method(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call the class's current method. The first call of `idempotent` or `once` wraps it."""
        return getattr(type(self.target), name)(self.target, *args, **kwargs)

    def _remove_hooks(self) -> None:
        attributes = vars(self.target)
        if attributes.get(_LOCKS_ATTRIBUTE) is self:
            del attributes[_LOCKS_ATTRIBUTE]
        while self._wrappers:
            name, (wrapper, replaced) = self._wrappers.popitem()
            if attributes.get(name) is wrapper:  # else a mock or a tracer has wrapped it again
                del attributes[name]
                if replaced is not None:
                    attributes[name] = replaced


def _check_self_deadlock(lock: AnyLock) -> None:
    """Raise LockError if the caller holds the lock outside the transaction, through any lock object."""
    error_type = lock._lock_errors.LockError
    if lock.thread_local and lock.lease is not None and lock.held:  # a mock of `held` comes without a lease
        is_own = True
    elif lock.blocking and lock.blocking_timeout is None and lock.retry.count is None:
        is_own = would_wait_for_itself(lock, lock._current_caller())
    else:  # a caller with a timeout expects to catch LockTimeout
        error_type = lock._lock_errors.LockTimeout
        is_own = would_wait_for_itself(lock, lock._current_caller(), acquire_timeout(lock))

    if is_own:
        raise error_type(
            f"this caller already holds lock {quoted(lock._server_key)} outside the transaction, so it would"
            " wait for itself: call hold_until_commit instead of `with lock`, or commit inside that block",
            lock._server_key,
        )


def _identity_of(lock: AnyLock) -> object:
    """Return a value that is equal for all objects of the same lock."""
    return lock._lock_profile.servers, lock._server_key


def _release_in_background(held_locks: list[_HeldLock]) -> None:
    """Delete the remaining tokens without waiting, which also works in a finalizer or a cancelled task."""
    for lock, lease, _ in held_locks:
        if not lease._ended and not lease._inherited:
            undo(lock, lease, lock._lock_engine)
