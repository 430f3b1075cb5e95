"""Locks for threads: each call blocks until its result is known."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, partial
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack, overload

from redbolt._base import events, process
from redbolt._base.arguments import Seconds
from redbolt._base.clock import now_ns
from redbolt._base.signatures import NoOptions
from redbolt._engine import Engine, FastPath, Votes
from redbolt._engine.drivers import run
from redbolt._engine.shared_tracker import tracker_for
from redbolt._holders.blocks import Block, anchor_of_block, enter_context, leave_context, release_block
from redbolt._holders.calls import make_calls
from redbolt._holders.fast_blocks import FastBlock
from redbolt._holders.labels import Holder, label_of
from redbolt._holders.reports import AcquireReport, ReleaseReport, report_fast_release
from redbolt._holders.states import Holders, HolderState, name_of
from redbolt._holders.threads import holders_of_name, holders_of_object
from redbolt._lock.attributes import Lazy, UnsupportedMethod
from redbolt._lock.base import LockBase
from redbolt._lock.promotion import continue_release, interrupt_release, withdraw
from redbolt._operations.acquire import acquire, agree_on_fence, raise_timeout
from redbolt._operations.extend import extend, reacquire
from redbolt._operations.queries import find_holder, is_locked, is_owner
from redbolt._operations.release import release
from redbolt._operations.state import Acquisition
from redbolt._operations.transfer import adopt
from redbolt._profile.hot_blocks import enter_hot
from redbolt._profile.layout import Layout, StringLayout
from redbolt._profile.options import LockOptions
from redbolt.errors import LockError
from redbolt.lease import Lease, Lost, Terms

if TYPE_CHECKING:
    from redbolt._transaction.keys import Key
    from redbolt._transaction.sync import SyncTransaction
    from redbolt._transaction.transaction import Transaction

__all__ = ["SyncLock"]

T = TypeVar("T")


class SyncLock(LockBase):
    """A lock whose holders are threads."""

    _blocks_threads = True

    def _make_holders(self, engine: Engine, options: LockOptions, layout: Layout) -> Holders:
        if layout.is_reentrant:
            return holders_of_name(name_of(engine, b"%b:%b" % (layout.side, self._key)))
        return holders_of_object(options.thread_local)

    @Lazy
    def _current(self) -> Callable[[], HolderState]:
        return self._lock_state.holders.current

    @Lazy
    def _fast_path(self) -> FastPath:
        return self._lock_state.fast_path()

    def _loss_of(self, lease: Lease | None) -> Lost:
        return Lost(lease)

    @property
    def lost(self) -> Lost:
        """Whether the current lease was lost: ``is_set()`` returns at once, ``wait(timeout)`` blocks, and
        ``reason`` says why. The object keeps referring to this lease, also in other threads and after the
        next acquire.

        Raises:
            LockNotOwned: another thread holds the lock. Read this property there, and pass the object on.
        """
        return Lost(self._lease_to_watch())

    def acquire(
        self,
        sleep: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        token: str | bytes | None = None,
        **unknown: Unpack[NoOptions],
    ) -> bool:
        """Acquire the lock.

        Args:
            sleep, blocking, blocking_timeout: as in the constructor, for this call.
            token: the value of the key for this acquisition. Use each token only once. Default: a random one.
            unknown: no other arguments are accepted; the error names the right one.

        Returns:
            True if the lock was acquired; False if another client still holds it.

        Raises:
            LockError: the caller holds the lock already, and the lock is not reentrant.
            NodesUnavailable: no quorum of nodes could be reached. Raised at once without blocking, else at
                the end of the waiting time; if that is unlimited, after one lease length.
            SetupError: waiting cannot help: wrong credentials, missing permissions, no such database.
            ValueError, TypeError: an argument is invalid; nothing was sent.

        The source of the algorithm is https://redis.io/docs/latest/develop/use/patterns/distributed-locks/.
        """
        options = None
        if (
            token is not None
            or sleep is not None
            or blocking_timeout is not None
            or (blocking is not None and blocking is not True and blocking is not False)
            or unknown
        ):
            options = self._acquire_options(sleep, blocking, blocking_timeout, token, unknown)
        lock_state, engine = self._lock_state, self._engine
        state = lock_state.holders.current()
        owner = state.owner or process.owner()
        acquisition = Acquisition(lock_state, state, owner)
        report = AcquireReport(self, state) if events.observers else None
        try:
            # The lock is probably free.
            is_wanted = lock_state.queue.waiters or lock_state.queue.hot_until_ns
            if state.lease is None and token is None and not is_wanted and lock_state.has_fast_path:
                sends_extra_commands, make = lock_state.sends_extra_commands, lock_state.spec.new_token
                votes = acquisition.votes = (
                    lock_state.spec.votes(engine) if sends_extra_commands else engine.votes()
                )
                if lock_state.layout.labels_tokens:
                    granted = self._fast_path.acquire(votes, None, state.label or label_of(state))
                else:
                    granted = self._fast_path.acquire(votes, None if make is None else make())
                if granted:
                    lock_state.granted(acquisition, votes)
                    if lock_state.options.fence and not acquisition.leases[0].fence_agreed:
                        run(agree_on_fence(lock_state, engine, acquisition.leases[0]), engine)
                    if report is not None:
                        report.returned(True)
                    return True
                if granted is None:
                    acquisition.votes = None
            if options is None:
                options = self._acquire_options(sleep, blocking, blocking_timeout, token, unknown)
            steps = acquire(acquisition, engine, partial(tracker_for, engine), options)
            acquired = run(steps, engine)
            if report is not None:
                report.returned(acquired)
            return acquired
        except BaseException as error:
            acquisition.undo(engine)
            if report is not None:
                report.raised(error)
            raise

    def adopt(self, lease: Lease) -> None:
        """Become the holder of a lease that another thread or task has handed over (`Lease.hand_over`).

        Args:
            lease: a lease of a lock with the same nodes, name and class.

        Raises:
            LockError: the lease was not handed over, or the caller holds the lock already.
            LockLost: the lease was lost.
            ValueError: the lease belongs to another lock.
        """
        adopt(self._lock_state, self._current(), self._lock_state.holders.number(), lease)

    def release(self) -> None:
        """Release the lock. It no longer counts as held from the moment of the call, whatever the outcome.

        A reentrant lock is free when it was released as often as it was acquired. Until then, each release
        restarts its lease.

        Raises:
            LockNotOwned: the caller does not hold the lock; nothing was sent.
            LockLost: the lease had ended, or another client had removed the key.
            ReleaseUnconfirmed: no quorum of nodes confirmed the release in time. It is safe to call `release`
                again; otherwise the key expires with its lease.
        """
        lock_state = self._lock_state
        state = lock_state.holders.current()
        lease = state.lease
        if lease is None or lease.blocks or lock_state.blocks.expired_holders:
            lease = lock_state.lease_of_caller(state)
        self._release_lease(state, lease)

    def _release_lease(self, state: HolderState, lease: Lease | None, terms: Terms | None = None) -> None:
        """Release a lease that this holder state had."""
        lock_state = self._lock_state
        queue = lock_state.queue
        votes: Votes | Literal[True] | None = None
        begun = False
        report = ReleaseReport([(self, lease)]) if events.observers else None
        if lease is not None:
            try:
                begun = lock_state.begin_release(state, lease)
                if begun:
                    maybe_written = lease.first_written if lease.renewal is None else lease.maybe_written
                    layout = lock_state.layout
                    args = (lease.value,) if type(layout) is StringLayout else layout.release(lease)[1]
                    votes = self._fast_path.release(args, maybe_written)
            except BaseException:
                lock_state.interrupt_release(state, lease)
                raise
            finally:
                if begun and queue.waiters and not lease.ended:
                    queue.note_release(lease)
            if votes is True:
                lease.end()
                if lock_state.options.on_lost is not None:
                    lock_state.forget_loss(lease)
                if report is not None:
                    report.ended()
                return
            if begun and votes is None:
                lock_state.cancel_release(state, lease)
        engine = self._engine
        steps = release(lock_state, engine, state, lease, None if votes is True else votes, terms)
        run(steps if report is None else report.after(steps), engine)

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Extend the lease.

        Args:
            additional_time: seconds to add to the remaining time of the lease.
            replace_ttl: True: set the remaining time to these seconds instead of adding them. Default False.
                A renewed lease does not become shorter than a renewal makes it.

        Returns:
            True. If an earlier extension raised `NodesUnavailable`, the lease does not become longer than
            that extension would have made it, since the nodes may still execute it.

        Raises:
            LockNotOwned: the caller does not hold the lock; nothing was sent.
            LockLost: the lease has ended, and cannot be revived.
            NodesUnavailable: no quorum of nodes answered. The lease ends at the same time as before, or at
                the requested time if that is sooner.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        engine = self._engine
        return run(extend(self._lock_state, engine, self._current(), additional_time, replace_ttl), engine)

    def reacquire(self) -> bool:
        """Set the remaining time of the lease to its full length again.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as in `extend`.
        """
        engine = self._engine
        return run(reacquire(self._lock_state, engine, self._current()), engine)

    def locked(self) -> bool:
        """Ask the servers whether the lock is held, so that an attempt to acquire it now would fail.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
        """
        self._check_named()
        engine = self._engine
        return run(is_locked(self._lock_state, engine), engine)

    def holder(self) -> Holder | None:
        """Ask the servers who holds the lock: which process on which host, where in its code, since when and
        for how much longer. None if it is free.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
            TypeError: several may hold this type of lock, and the servers do not know them.
        """
        self._check_named()
        engine = self._engine
        return run(find_holder(self._lock_state, engine), engine)

    def owned(self) -> bool:
        """Ask the servers whether a quorum of them still has the token of the current lease.

        Raises:
            NodesUnavailable: too few nodes answered to decide.
        """
        engine = self._engine
        return run(is_owner(self._lock_state, engine, self._current()), engine)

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
        """Return a transaction: data that the lock guards, for a ``with`` block.

            with lock.transaction("stock:42") as tx:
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
        made: SyncTransaction = module.SyncTransaction(module.Call((self,), keys, options, decode))
        return made

    @overload
    def update(
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> T: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> T: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> T: ...  # fmt: skip
    def update(
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> T:
        """Run a function as a transaction, and return its result. This is the form for a hot key.

            def sell(tx):
                tx["stock:42"] = left = int(tx["stock:42"]) - 1
                return left

            left = lock.update(sell, "stock:42")

        The holder of the lock runs the functions of the threads that wait in this process, and commits them
        together; one that calls ``tx.run`` runs alone. If a key has changed meanwhile, they run again with
        fresh values.

        Args:
            function: gets a `redbolt.Transaction`. It must be short and touch nothing else, since it may run
                more than once, and in another thread. If it raises an exception, nothing of it is written.
            keys, blocking, blocking_timeout, decode: as for `transaction`.

        Returns:
            The result of the function, after the server has confirmed all that it has read and written.

        Raises:
            Exception: what the function has raised, and the errors of `transaction`.
            TransactionConflict: a key has changed in each of 64 runs.
            TypeError: the function is a coroutine function.
        """
        module, options = _transactions(), self._transaction_options(blocking, blocking_timeout)
        result: T = module.update(function, module.Call((self,), keys, options, decode))
        return result

    _plain_methods = (("acquire", acquire), ("release", release))

    def __enter__(self) -> Self:
        fast, engine = self._fast_blocks, self._engine
        begun: list[FastBlock] = []
        leases: list[Lease] = []
        state = before = block = report = None
        began_ns = now_ns() if events.observers else 0
        try:
            if fast is not None and (fast.enter(self, begun) or (not begun and enter_hot(self, begun))):
                if began_ns:
                    events.report("acquired", self, began_ns)
                return self
            lock_state = self._lock_state
            current, owner = lock_state.holders.current(), lock_state.holders.number()
            before = current.lease
            count = 0 if before is None else before.count
            state = current
            if begun:
                report = AcquireReport(self, state, began_ns) if began_ns else None
                acquisition = Acquisition(lock_state, state, owner, begun[0].votes)
                leases = acquisition.leases
                options, tracker = self._acquire_options(), partial(tracker_for, engine)
                acquired = run(acquire(acquisition, engine, tracker, options), engine)
            else:
                acquired = self.acquire()
            if not acquired:
                self._refused_by_mock(self.acquire)
                run(raise_timeout(lock_state, engine), engine)
            if report is not None:
                report.returned(True)
            lease = state.lease
            if lease is None:
                self._leaseless.append(owner)
                return self
            block = Block(anchor_of_block(), owner, state, lease, lock_state.options.terms)
            lock_state.blocks.begin(block)
            enter_context(block)
            return self
        except BaseException as error:  # undo what this call has acquired before it was interrupted
            if block is not None:
                lock_state.blocks.forget(block)
            if state is not None:
                lease = state.lease
                if before is not None and lease is before:
                    before.count = count
                elif lease is not None and lease.owner == owner:
                    leases = [lease]
                lock_state.undo(engine, state, None, leases)
            if begun and not leases:
                withdraw(self, engine, begun[0])
            if report is not None:
                report.raised(error)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        fast = self._fast_block
        try:
            if fast is None or not fast.exit(self):
                lock_state = self._lock_state
                state = lock_state.holders.current()
                if fast is None or not fast.has_ended:
                    owner, block = lock_state.holders.number(), None
                    if owner in vars(self).get("_leaseless", ()):
                        self._leaseless.remove(owner)
                    else:
                        block = lock_state.blocks.end(anchor_of_block(), owner, state)
                    if block is None:
                        self.release()
                    else:
                        leave_context(block)
                        self._end(block)
                    return
                run(continue_release(lock_state, self._engine, state, fast), self._engine)
        except LockError as problem:
            if events.observers and fast is not None and fast.has_ended:
                report_fast_release(self, fast, problem)
            self._report_release_error(problem, error)
        except BaseException:
            if fast is not None and fast.has_ended:
                interrupt_release(self._lock_state, self._current(), fast)
            raise
        else:
            if events.observers:
                report_fast_release(self, fast)

    __aenter__ = UnsupportedMethod(
        "this lock blocks its thread; for 'async with' take the one in redbolt.asyncio"
    )

    def _end(self, block: Block) -> None:
        """Release the lease of a block, and one that its caller acquired inside the block after a loss."""
        is_original = getattr(self.release, "__func__", None) is _RELEASE
        release = self._release_lease if is_original else self._call_release
        make_calls(release_block(block, release, self._lost_meanwhile))

    def _call_release(self, state: HolderState, lease: Lease | None, terms: Terms | None) -> None:
        """As `_release_lease`, through a replaced `release` if that would find the same lease."""
        if lease is self.lease:
            self.release()
        else:
            self._release_lease(state, lease, terms)


_RELEASE = SyncLock.release


@cache
def _transactions() -> Any:
    """The module is loaded when it is first needed, since most programs do not need it."""
    return import_module("redbolt._transaction.sync")
