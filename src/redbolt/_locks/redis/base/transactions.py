"""Mixins that add ``transaction`` and ``update`` to locks and multi-locks."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, overload

from redbolt._base.arguments import Seconds

if TYPE_CHECKING:
    from redbolt._locks.redis.transaction.asyncio import AsyncTransaction
    from redbolt._locks.redis.transaction.keys import Key
    from redbolt._locks.redis.transaction.sync import SyncTransaction
    from redbolt._locks.redis.transaction.transaction import Transaction

__all__ = ["AsyncTransactions", "SyncTransactions"]


@cache
def _transaction_module(name: str) -> Any:
    """Import a transaction module lazily, since most programs do not use transactions."""
    return import_module(f"redbolt._locks.redis.transaction.{name}")


class SyncTransactions:
    """Transaction methods for sync locks."""

    __slots__ = ()

    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[False] | None = None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[bytes]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[True],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[str]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: bool | None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[bytes | str]: ...  # fmt: skip
    def transaction(
        self,
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> SyncTransaction:
        """Return a context manager for reading and writing the data that the lock protects.

            with lock.transaction("stock:42") as tx:
                if (left := int(tx["stock:42"])) > 0:
                    tx["stock:42"] = left - 1

        Entering the block acquires the lock and reads the data in one round trip. At the end of the block,
        one request writes the changes and releases the lock. The server carries out that request only if the
        lock is still held. If the block raises an exception, nothing is written. See `redbolt.Transaction`.

        The block begins after the previous holder's commit is confirmed, with a full lease and fresh values.
        When several processes are waiting, a third request is needed to join the server-side queue.

        With a `ReentrantLock`, the transaction must be the outermost block. The locks of a `MultiLock` must
        be `Lock` or `ReentrantLock` objects.

        Args:
            keys: the data to read: keys of string values, or `redbolt.Field` or `redbolt.Member` objects. All
                keys must be on the lock's server and, in a cluster, in the lock's slot.
            blocking, blocking_timeout: as in the constructor, for this transaction.
            decode: True: decode values as UTF-8. Default: return bytes. If omitted for a client with
                ``decode_responses=True``, a warning is logged once.

        Raises:
            LockTimeout, NodesUnavailable, SetupError: at the beginning of the block, for the same reasons as
                in ``with lock:``.
            LockLost: at the end of the block: the lock was lost, and nothing was written.
            TransactionConflict: the block read and wrote a key, and that key was changed meanwhile; nothing
                was written.
            TransactionError: the server refused the data; nothing was written.
            ReleaseUnconfirmed: the server or its replicas did not reply, so the data may or may not have been
                written; or the data was written, but fewer replicas confirmed it than ``replicas=n`` asks.
            ValueError, TypeError: an argument is invalid, this type of lock has no transactions, or the locks
                of a `MultiLock` are not on one server or in one slot. Nothing was sent.
        """
        module = _transaction_module("sync")
        transaction: SyncTransaction = module.SyncTransaction(
            module.TransactionCall(self, keys, decode, blocking, blocking_timeout)
        )
        return transaction

    @overload
    def update[T](
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> T: ...  # fmt: skip
    @overload
    def update[T](
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> T: ...  # fmt: skip
    @overload
    def update[T](
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> T: ...  # fmt: skip
    def update[T](
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> T:
        """Run a function as a transaction, and return its result. Use this for a heavily contended key.

            def sell(tx):
                tx["stock:42"] = left = int(tx["stock:42"]) - 1
                return left

            left = lock.update(sell, "stock:42")

        The lock holder runs the functions of the waiting threads in this process, and commits them as a
        batch. A function that calls ``tx.run`` is not batched. If a key changes before the commit, the
        functions are retried with fresh values.

        Up to 128 functions share a commit, in order of arrival. Their locks must have the same options, and
        their callers must all be threads, or all be tasks of one event loop. Fenced locks and `MultiLock` do
        not batch commits. The size limits apply to each function separately, and `ReleaseUnconfirmed` is
        raised only for callers whose writes were in the unconfirmed commit.

        Args:
            function: called with a `redbolt.Transaction`. Must be short and have no other side effects, since
                it may run more than once, and in another thread. If the function raises an exception, none of
                its changes are written. It can read only ``keys``, and sees its caller's context variables.
            keys, blocking, blocking_timeout, decode: as for `transaction`.

        Returns:
            The function's return value, once the server has confirmed the function's reads and writes.

        Raises:
            Exception: any exception from the function, and the errors of `transaction`.
            TransactionConflict: all 64 attempts conflicted with a concurrent change to a key.
            TypeError: the function is a coroutine function.
        """
        module = _transaction_module("sync")
        result: T = module.update(
            function, module.TransactionCall(self, keys, decode, blocking, blocking_timeout)
        )
        return result


class AsyncTransactions:
    """Transaction methods for asyncio locks."""

    __slots__ = ()

    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[False] | None = None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[bytes]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[True],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[str]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: bool | None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[bytes | str]: ...  # fmt: skip
    def transaction(
        self,
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> AsyncTransaction:
        """Return an async context manager for reading and writing the data that the lock protects.

            async with lock.transaction("stock:42") as tx:
                if (left := int(tx["stock:42"])) > 0:
                    tx["stock:42"] = left - 1

        The arguments and errors are those of `redbolt.Lock.transaction`.
        """
        module = _transaction_module("asyncio")
        transaction: AsyncTransaction = module.AsyncTransaction(
            module.TransactionCall(self, keys, decode, blocking, blocking_timeout)
        )
        return transaction

    @overload
    def update[T](
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update[T](
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update[T](
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    def update[T](
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> Coroutine[Any, Any, T]:
        """Run a non-async function as a transaction, and return its result. Must be awaited.

        The arguments and errors are those of `redbolt.Lock.update`.

            left = await lock.update(sell, "stock:42")
        """
        module = _transaction_module("asyncio")
        result: Coroutine[Any, Any, T] = module.update(
            function, module.TransactionCall(self, keys, decode, blocking, blocking_timeout)
        )
        return result
