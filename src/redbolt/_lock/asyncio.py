"""Locks for tasks: each call that sends a request to a server is awaited.

A method acts for the task that calls it, even if another task awaits the result. On Python 3.11,
`asyncio.wait_for` awaits it in a separate task.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import cache, partial
from importlib import import_module
from inspect import isawaitable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias, TypeVar, Unpack, overload

from redbolt._base import events, process
from redbolt._base.arguments import Seconds
from redbolt._base.clock import now_ns
from redbolt._base.signatures import NoOptions
from redbolt._engine import Engine, Votes
from redbolt._engine.drivers import Step, run_async
from redbolt._engine.event_loop import LoopEngine, loop_engine, task_and_engine
from redbolt._holders.blocks import Block, anchor_of_block, release_block
from redbolt._holders.calls import await_calls
from redbolt._holders.guard import BlockGuard, Loss
from redbolt._holders.labels import Holder
from redbolt._holders.reports import AcquireReport, ReleaseReport, report_fast_release
from redbolt._holders.states import Holders, HolderState, name_of
from redbolt._holders.tasks import Lost, TaskState, holders_of_name, holders_of_object
from redbolt._lock.attributes import UnsupportedMethod
from redbolt._lock.base import LockBase
from redbolt._lock.promotion import continue_release, interrupt_release, withdraw
from redbolt._operations.acquire import acquire, agree_on_fence, raise_timeout
from redbolt._operations.extend import extend, reacquire
from redbolt._operations.queries import find_holder, is_locked, is_owner
from redbolt._operations.release import release
from redbolt._operations.state import Acquisition
from redbolt._operations.transfer import adopt
from redbolt._profile.layout import Layout
from redbolt._profile.options import LockOptions
from redbolt._redis.quorum import GRANTED
from redbolt.errors import LockError, LockLost
from redbolt.lease import Lease, Terms

if TYPE_CHECKING:
    from redbolt._transaction.asyncio import AsyncTransaction
    from redbolt._transaction.keys import Key
    from redbolt._transaction.transaction import Transaction

__all__ = ["AsyncLock", "Guard", "Lost"]

T = TypeVar("T")
Caller: TypeAlias = tuple[TaskState, int, LoopEngine]
"""The calling task's holder state and number, and the engine of its loop."""


class AsyncLock(LockBase):
    """A lock whose holders are tasks."""

    _blocks_threads = False

    def _make_holders(self, engine: Engine, options: LockOptions, layout: Layout) -> Holders:
        if layout.is_reentrant:
            return holders_of_name(engine, name_of(engine, b"%b:%b" % (layout.side, self._key)))
        return holders_of_object(engine, options.thread_local)

    def _caller(self) -> Caller | None:
        """The calling task; None if the call is made outside of a task, and a task awaits it later."""
        holders: Any = self._lock_state.holders
        found: Caller | None = holders.caller()
        return found

    def _awaiting(self) -> Caller:
        """The task that awaits a call which was made outside of a task."""
        caller = self._caller()
        if caller is None:
            raise RuntimeError("this lock belongs to tasks, and no task is running")
        return caller

    def _loss_of(self, lease: Lease | None) -> Lost:
        return Lost(lease, self._engine)

    @property
    def lost(self) -> Lost:
        """Whether the current lease was lost: ``is_set()`` returns at once, ``await wait(timeout)`` waits for
        the loss, and ``reason`` is its cause. The object always refers to this lease, also in other tasks and
        after the next acquire.

        Raises:
            LockNotOwned: another task holds the lock. That task must read this property and pass the object
                on.
        """
        return Lost(self._lease_to_watch(), self._engine)

    def acquire(
        self,
        sleep: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        token: str | bytes | None = None,
        **unknown: Unpack[NoOptions],
    ) -> Coroutine[Any, Any, bool]:
        """Acquire the lock for the calling task; to be awaited.

        If the call is cancelled, the lock is not held, and no token is left on any node that can be reached.

        Args:
            sleep, blocking, blocking_timeout: as in the constructor, for this call.
            token: the value to store in the key; it must be unique to this acquisition. Default: a random
                value.
            unknown: no other arguments are accepted; the error names the right one.

        Returns:
            True if the lock was acquired; False if another holder kept it.

        Raises:
            LockError: the calling task already holds the lock, and the lock is not reentrant.
            NodesUnavailable: no quorum of nodes could be reached. Raised at once without blocking, else at
                the end of the waiting time; if that is unlimited, after one lease length.
            SetupError: waiting does not help: wrong credentials, missing permissions, or no such database.
            ValueError, TypeError: an argument is invalid; nothing was sent.

        The source of the algorithm is https://redis.io/docs/latest/develop/use/patterns/distributed-locks/.
        """
        return self._acquire(self._caller(), sleep, blocking, blocking_timeout, token, **unknown)

    async def _acquire(
        self,
        caller: Caller | None,
        sleep: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        token: str | bytes | None = None,
        **unknown: Unpack[NoOptions],
    ) -> bool:
        state, owner, engine = caller or self._awaiting()
        options = self._acquire_options(sleep, blocking, blocking_timeout, token, unknown)
        lock_state = self._lock_state
        acquisition = Acquisition(lock_state, state, owner)
        report = AcquireReport(self, state) if events.observers else None
        try:
            # The lock is probably free.
            is_wanted = lock_state.queue.waiters or lock_state.queue.hot_until_ns
            if state.lease is None and token is None and not is_wanted and lock_state.has_fast_path:
                votes = acquisition.votes = lock_state.spec.votes(engine)
                try:
                    granted = await engine.attempt(votes, *lock_state.arguments(state))
                except BaseException:
                    engine.cancel(votes)
                    raise
                if granted:
                    lock_state.granted(acquisition, votes)
                    if lock_state.options.fence and not acquisition.leases[0].fence_agreed:
                        await run_async(agree_on_fence(lock_state, engine, acquisition.leases[0]), engine)
                    if report is not None:
                        report.returned(True)
                    return True
            steps = acquire(acquisition, engine, engine.tracker, options)
            acquired = await run_async(steps, engine)
            if report is not None:
                report.returned(acquired)
            return acquired
        except BaseException as error:
            acquisition.undo(engine)
            if report is not None:
                report.raised(error)
            raise

    def adopt(self, lease: Lease) -> None:
        """Become the holder of a lease that another task or thread has handed over with `Lease.hand_over`.

        Args:
            lease: a lease of a lock of the same kind, with the same nodes and name.

        Raises:
            LockError: the lease was not handed over, or the calling task already holds the lock.
            LockLost: the lease was lost.
            ValueError: the lease belongs to another lock.
            RuntimeError: the call is made outside of a task.
        """
        state, owner, _ = self._awaiting()
        adopt(self._lock_state, state, owner, lease)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock; to be awaited. From then on the task does not hold it, even after an error.

        If the call is cancelled, the release still reaches the nodes that can be reached; it may also be
        called again. A reentrant lock is free when it was released as often as it was acquired; until then
        each release restarts its lease.

        Raises:
            LockNotOwned: the calling task does not hold the lock; nothing was sent.
            LockLost: the lease had already ended, or another client deleted the key.
            ReleaseUnconfirmed: no quorum of nodes confirmed the release in time. It is safe to call again;
                otherwise the key expires with its lease.
        """
        return self._released(self._caller())

    async def _released(self, caller: Caller | None) -> None:
        state, owner, engine = caller or self._awaiting()
        await self._release_lease(engine, state, self._lock_state.lease_of_caller(state, owner))

    async def _release_lease(
        self, engine: LoopEngine, state: HolderState, lease: Lease | None, terms: Terms | None = None
    ) -> None:
        """Release a lease of this holder state."""
        lock_state = self._lock_state
        votes: Votes | None = None
        begun = False
        report = ReleaseReport([(self, lease)]) if events.observers else None
        if lease is not None:
            process.check_process()
            try:
                begun = lock_state.begin_release(state, lease)
                if begun:
                    (command, args), spec = lock_state.layout.release(lease), lock_state.spec
                    votes = engine.votes()
                    await engine.round(
                        votes,
                        command,
                        spec.key,
                        args,
                        quorum=spec.quorum,
                        node_timeout_ns=spec.node_timeout_ns,
                        maybe_written=lease.maybe_written,
                    )
            except BaseException:
                if votes is not None:
                    engine.cancel(votes)
                lock_state.interrupt_release(state, lease)
                raise
            finally:
                if begun and lock_state.queue.waiters and not lease.ended:
                    lock_state.queue.note_release(lease)
            if votes is not None and votes.verdict == GRANTED:
                try:
                    lock_state.finish_release(engine, lease, votes.deleted > 0 or votes, True)
                except LockError as error:
                    if report is not None:
                        report.ended(error)
                    raise
                if report is not None:
                    report.ended()
                return
        steps = release(lock_state, engine, state, lease, votes, terms)
        await run_async(steps if report is None else report.after(steps), engine)

    def _do(self, steps: Callable[..., Generator[Step, Any, T]], *arguments: Any) -> Coroutine[Any, Any, T]:
        """Run an operation on the calling task's holder state."""
        caller = self._caller()
        if caller is None:
            return self._do_later(steps, *arguments)
        state: HolderState
        state, owner, engine = caller
        lost = None if self.thread_local else self._lock_state.blocks.expired_holders.get(owner)
        if lost is not None:  # the task that awaits the result may be another one
            state = HolderState(0)
            state.lease = lost
        return run_async(steps(self._lock_state, engine, state, *arguments), engine)

    async def _do_later(self, steps: Callable[..., Generator[Step, Any, T]], *arguments: Any) -> T:
        """As `_do`, for the task that awaits a call which was made outside of a task."""
        self._awaiting()
        return await self._do(steps, *arguments)

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> Coroutine[Any, Any, bool]:
        """Extend the lease; to be awaited.

        Args:
            additional_time: seconds to add to the remaining time of the lease.
            replace_ttl: True: set the remaining time to ``additional_time`` instead of adding to it. Default
                False. A renewed lease is not made shorter than each renewal makes it.

        Returns:
            True. After an extension that was not answered (`NodesUnavailable`) or was cancelled, the lease is
            valid for no longer than that extension asked for, since the nodes may still execute it.

        Raises:
            LockNotOwned: the calling task does not hold the lock; nothing was sent.
            LockLost: the lease has ended and cannot be extended.
            NodesUnavailable: no quorum of nodes answered. The lease ends at its previous end or at the
                requested one, whichever is sooner.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        return self._do(extend, additional_time, replace_ttl)

    def reacquire(self) -> Coroutine[Any, Any, bool]:
        """Reset the remaining time of the lease to its full length; to be awaited.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as in `extend`.
        """
        return self._do(reacquire)

    async def locked(self) -> bool:
        """Ask the servers whether the lock is held, so that an attempt to acquire it would fail.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
        """
        self._check_named()
        engine = loop_engine(self._engine)
        return await run_async(is_locked(self._lock_state, engine), engine)

    async def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; see `redbolt.Lock.holder`.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
            TypeError: several may hold this type of lock, and the servers do not know them.
        """
        self._check_named()
        engine = loop_engine(self._engine)
        return await run_async(find_holder(self._lock_state, engine), engine)

    def owned(self) -> Coroutine[Any, Any, bool]:
        """Ask the servers whether a quorum of them still has the token of the current lease; to be awaited.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
        """
        return self._do(is_owner)

    def guard(self) -> Guard:
        """Return a context manager that cancels its block when the lease is lost.

            async with lock.guard():
                ...

        The lock is acquired for the block, unless the task already holds it. When the lease is lost, the body
        is cancelled at its current ``await``, and the block raises `LockLost` instead of `CancelledError`. If
        other code has cancelled the task as well, the block raises `CancelledError`.
        """
        return Guard(self)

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
        """Return a transaction: data that the lock guards, for an ``async with`` block.

            async with lock.transaction("stock:42") as tx:
                left = int(tx["stock:42"] or 0)
                tx["stock:42"] = left - 1

        The block acquires the lock, in the same round trip as it reads the data. At its end, what was written
        and the release are one request, which the server carries out only if the lock is still held. If the
        block raises an exception, nothing is written. See `redbolt.Transaction`.

        Args:
            keys: what to read: the keys of strings, a `redbolt.Field`, a `redbolt.Member`. They must be on
                the server of the lock, and in a cluster in its slot.
            blocking, blocking_timeout: as in the constructor, for this transaction.
            decode: True: values are read as text in UTF-8. Default: as bytes.

        Raises:
            LockTimeout, NodesUnavailable, SetupError: at the beginning of the block, as by a ``with``
                statement on the lock.
            LockLost: at the end of the block: the lock was lost, and nothing was written.
            TransactionConflict: a key that the block has read and writes has changed; nothing was written.
            TransactionError: the server refused the data; nothing was written.
            ReleaseUnconfirmed: the server does not answer, and it is not known whether the data was written;
                or it was written, and fewer replicas than ``replicas`` have confirmed that.
            ValueError, TypeError: an argument is invalid, or this type of lock has no transactions. Nothing
                was sent.
        """
        module, options = _transactions(), self._transaction_options(blocking, blocking_timeout)
        made: AsyncTransaction = module.AsyncTransaction(module.Call((self,), keys, options, decode))
        return made

    @overload
    def update(
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    def update(
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> Coroutine[Any, Any, T]:
        """Run a plain function as a transaction, and return its result; to be awaited. The arguments and
        errors are those of `redbolt.Lock.update`.

            left = await lock.update(sell, "stock:42")
        """
        module, options = _transactions(), self._transaction_options(blocking, blocking_timeout)
        result: Coroutine[Any, Any, T] = module.update(function, module.Call((self,), keys, options, decode))
        return result

    __enter__ = UnsupportedMethod("a lock of redbolt.asyncio is taken by 'async with', not by 'with'")

    _plain_methods = (("acquire", acquire), ("_acquire", _acquire), ("release", release))

    async def __aenter__(self) -> Self:
        fast, (task, engine) = self._fast_blocks, task_and_engine(self._engine)
        block = None if fast is None or task is None else fast.prepare(self, task)
        if block is None:
            return await self._enter(anchor_of_block(), self._caller())
        anchor = block.anchor
        began_ns = now_ns() if events.observers else 0
        try:
            await block.attempt(engine)
            if block.begin(self):
                if began_ns:
                    events.report("acquired", self, began_ns)
                return self
        except BaseException:
            engine.cancel(block.votes)
            withdraw(self, engine, block)
            raise
        return await self._enter(anchor, self._caller(), block.votes)

    async def _continue_acquire(self, caller: Caller, first: Votes) -> bool:
        """Go on after the attempt of a block that could not be fast."""
        (state, owner, engine), lock_state = caller, self._lock_state
        report = AcquireReport(self, state, first.started_ns) if events.observers else None
        acquisition = Acquisition(lock_state, state, owner, first)
        try:
            steps = acquire(acquisition, engine, engine.tracker, self._acquire_options())
            acquired = await run_async(steps, engine)
            if report is not None:
                report.returned(acquired)
            return acquired
        except BaseException as error:
            acquisition.undo(engine)
            if report is not None:
                report.raised(error)
            raise

    async def _enter(self, anchor: object, caller: Caller | None, first: Votes | None = None) -> Self:
        """Begin a block, which is identified by its anchor."""
        state, owner, engine = caller = caller or self._awaiting()
        lock_state = self._lock_state
        if first is not None:
            acquired = await self._continue_acquire(caller, first)
        elif getattr(self.acquire, "__func__", None) is _ACQUIRE:
            acquired = await self._acquire(caller)
        else:
            acquired = await _result(self.acquire())
        if not acquired:
            self._refused_by_mock(self.acquire)
            await run_async(raise_timeout(lock_state, engine), engine)
        lease = state.lease
        if lease is None:
            self._leaseless.append(owner)
            return self
        lock_state.blocks.begin(Block(anchor, owner, state, lease, lock_state.options.terms))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block, (task, engine) = self._fast_block, task_and_engine(self._engine)
        if block is None or task is None or not block.end(self):
            await self._exit(anchor_of_block(), self._caller(), error)
            return
        try:
            await block.release(engine)
        except BaseException:
            if block.release_votes is not None:
                engine.cancel(block.release_votes)
            if (caller := self._caller()) is not None:
                interrupt_release(self._lock_state, caller[0], block)
            raise
        if not block.is_released(engine):
            try:
                await run_async(
                    continue_release(self._lock_state, engine, self._awaiting()[0], block), engine
                )
            except LockError as problem:
                if events.observers:
                    report_fast_release(self, block, problem)
                self._report_release_error(problem, error)
                return
        if events.observers:
            report_fast_release(self, block)

    async def _exit(self, anchor: object, caller: Caller | None, error: BaseException | None) -> None:
        """End the block of this anchor."""
        blocks = self._lock_state.blocks
        if caller is None:  # the task is being destroyed: nothing can be awaited
            block = blocks.end_of(anchor)
            if block is not None:
                block.lease.abandon()
            return
        state, owner, engine = caller
        if owner in vars(self).get("_leaseless", ()):
            self._leaseless.remove(owner)
            block = None
        else:
            block = blocks.end(anchor, owner, state)
        try:
            if block is None:
                await _result(self.release())
            else:
                await self._end(engine, block)
        except LockError as problem:
            self._report_release_error(problem, error)

    async def _end(self, engine: LoopEngine, block: Block) -> None:
        """Release the lease of a block, and the one that its task acquired in the block after a loss."""
        is_original = getattr(self.release, "__func__", None) is _RELEASE
        release = self._release_lease if is_original else self._call_release
        await await_calls(release_block(block, partial(release, engine), self._lost_meanwhile))

    async def _call_release(
        self, engine: LoopEngine, state: HolderState, lease: Lease | None, terms: Terms | None
    ) -> None:
        """As `_release_lease`, through a replaced `release` if that would find the same lease."""
        if lease is self.lease:
            await _result(self.release())
        else:
            await self._release_lease(engine, state, lease, terms)


_ACQUIRE, _RELEASE = AsyncLock.acquire, AsyncLock.release


async def _result(returned: Any) -> Any:
    """The result of a method that may be replaced. `mock.patch` makes a plain mock for a plain ``def``."""
    return await returned if isawaitable(returned) else returned


@cache
def _transactions() -> Any:
    """The module is loaded when it is first needed, since most programs do not need it."""
    return import_module("redbolt._transaction.asyncio")


class Guard(BlockGuard[Lease]):
    """The context manager of `AsyncLock.guard`."""

    def __init__(self, lock: AsyncLock) -> None:
        super().__init__()
        self._lock = lock
        self._anchor = object()  # not the guard itself, which would keep its task alive

    def _holds(self) -> bool:
        lease = self._lock.lease
        return lease is not None and lease.is_claimed()

    async def _acquire(self) -> None:
        await self._lock._enter(self._anchor, self._lock._caller())

    def _held(self) -> tuple[Lease, Loss]:
        lease = self._lock.lease
        assert lease is not None
        return lease, self._lock._loss_of(lease)

    async def _exit(self, error: BaseException | None) -> None:
        await self._lock._exit(self._anchor, self._lock._caller(), error)

    async def _release_lost(self) -> None:
        lock = self._lock
        state, owner, engine = lock._awaiting()
        block = lock._lock_state.blocks.end(self._anchor, owner, state)
        try:
            if block is not None:
                await lock._end(engine, block)
        except LockError:
            pass

    def _error(self, reason: str) -> LockLost:
        return self._lock._lost_meanwhile(reason)
