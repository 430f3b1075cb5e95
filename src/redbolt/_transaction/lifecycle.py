"""How a transaction gets the lock and its data, passes both on, and commits."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Ask, OpenTracker, Sender, Sleep, Step, Try, Wait
from redbolt._engine.outcomes import causes, unavailable_error
from redbolt._holders.states import HolderState
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._transaction.commands import MAX_BYTES, MAX_KEYS
from redbolt._transaction.group_commit import Session
from redbolt._transaction.keys import reading
from redbolt._transaction.transaction import Transaction
from redbolt._waiting.queue import JUST_NS, RACE_NS
from redbolt.errors import LockError, LockLost, LockNotOwned, TransactionError, quoted
from redbolt.lease import NEVER, Lease
from redbolt.retry import jitter

__all__ = ["USED", "LockedTransaction"]

USED: Final = "a transaction can be used once: call lock.transaction() again"
"""The error for a transaction that is entered again."""
_SHORT: Final = 10_000  # the size of data with longer values, or with more keys than `_FEW`, is checked
_FEW: Final = MAX_BYTES // _SHORT
_IN_VAIN: Final = 100  # how often tasks are not woken ahead, after one was woken in vain
_EVERY: Final = 16  # without known competitors, others may go first after every 16th release
_SPIN_S: Final = 800e-6  # for this long
_YIELD_S: Final = 0.0025  # the same, after each release while others compete
_EVEN_S: Final = 400e-6  # and up to this much longer, at random


class LockedTransaction(Transaction):
    """A transaction that has the lock in its block, or waits for it."""

    _started_ns = 0  # when it began to wait, if it has a time limit
    _state: HolderState | None = None
    _owner = 0
    _lease: Lease | None = None  # while it is committed alone

    def _may_try_at_once(self, state: HolderState) -> bool:
        """Whether the lock is probably free. The transaction then has the turn."""
        return state.lease is None and not self._backend.queue.waiters and self._group.begin(self)

    def _granted(self, state: HolderState, owner: int, made: list[Lease], votes: Votes) -> bool:
        """The lock was acquired by the first attempt. False if the data has to be checked."""
        self._backend.granted(state, owner, made, votes)
        self.lease = lease = made[0]
        lease.special = lease.in_transaction = True
        replies = self._values(votes, len(self._plan.keys))
        self._data = dict(zip(self._plan.keys, replies, strict=True))  # type: ignore[arg-type]
        if self._backend.options.fence and not lease.fence_agreed:
            return False
        for value in replies:
            if value is not None and (isinstance(value, str) or len(value) > _SHORT):  # type: ignore[arg-type]
                return False
        return len(replies) <= _FEW

    def _joins(self, engine: Sender, state: HolderState, owner: int) -> bool:
        """Wait for the turn behind others, if there is no time limit. `_takes_over` follows then."""
        lock, group = self._lock, self._group
        if (
            self._options is not None
            or not lock.blocking
            or lock.blocking_timeout is not None
            or state.lease is not None
        ):
            return False
        if self._waits_for_itself(owner):
            return False  # the general way raises the error
        self._wake_event = engine.wake_event()
        group.join(self)
        return True

    def _takes_over(self, state: HolderState, owner: int) -> bool:
        """Continue after the transaction before, if it has passed on all that is needed."""
        session = self.session
        if session is None or not session.can_continue() or not self.read <= session.data.keys():
            return False
        self._data = session.data
        self.lease = session.hand_to(self._backend, state, owner)
        return True

    def _begin(
        self,
        engine: Sender,
        open_tracker: OpenTracker,
        state: HolderState,
        owner: int,
        votes: Votes | None,
        made: list[Lease],
    ) -> Generator[Step, Any, None]:
        """Wait for the turn, acquire the lock or take it over, and read the data. ``votes`` are those of a
        first attempt that was not granted. After an error, `_withdraw` has to follow.
        """
        backend, group = self._backend, self._group
        if not group.has(self):
            before = state.lease
            if before is not None and backend.is_held_by(owner, before):
                raise LockError(
                    f"lock {backend.key!r} is held by this caller already: a transaction acquires it itself,"
                    " and cannot be inside another block of the lock",
                    backend.key,
                )
            if not group.begin(self) and not (yield from self._wait_for_turn(engine)):
                yield from backend.raise_timeout(engine)
        session = self.session
        read: Votes | None = None
        if session is not None and session.can_continue():
            self._data = session.data
            self.lease = session.hand_to(backend, state, owner)
        else:
            read = yield from self._acquire(engine, open_tracker, state, owner, votes, made)
        yield from self._check_data(engine, read)

    def _withdraw(self, engine: Sender, votes: Votes | None, made: list[Lease]) -> None:
        """Undo what was begun, after an error or an interrupt at any point. Never blocks."""
        try:
            self._undo_begin(engine, votes, made)
        except BaseException:  # an interrupt
            self._undo_begin(engine, votes, made)
            raise

    def _undo_begin(self, engine: Sender, votes: Votes | None, made: list[Lease]) -> None:
        backend, group, state = self._backend, self._group, self._state
        assert state is not None
        left = [lease for lease in made if not lease.ended]
        if left or not made:
            backend.undo(engine, state, votes, left)
        has_left = group.leave(self)
        session = self.session  # not before: the turn may have come meanwhile
        if has_left:
            group.wake_holder()
        elif session is None or session.lease.ended:
            group.pass_on(self)
        else:
            backend.forget(state, session.lease)
            session.end()
        self.lease = None

    def _wait_for_turn(self, engine: Sender) -> Generator[Step, Any, bool]:
        """Wait behind other transactions of this process. False if the time is over."""
        lock, options, group = self._lock, self._options, self._group
        blocking, timeout = (lock.blocking, lock.blocking_timeout) if options is None else options[1:3]
        if not blocking:
            return False
        until_ns = NEVER
        if timeout is None:
            if self._waits_for_itself(self._owner):
                key = self._backend.key
                raise LockError(
                    f"this caller runs a transaction on lock {key!r} already: it would wait for itself", key
                )
        else:
            self._started_ns = now_ns()
            until_ns = self._started_ns + int(timeout * 1e9)
        wake_event = self.prepare_to_wait(engine)
        group.join(self)
        while not group.has(self):
            if until_ns != NEVER and now_ns() >= until_ns and group.leave(self):
                return False
            yield Wait(wake_event, min(until_ns, self._check_ns()))
            self._check_awake()
        return True

    def has_overrun(self) -> bool:
        """Whether its lease has ended before it has passed the turn on."""
        lease = self.lease
        return lease is not None and not lease.held

    def _check_ns(self) -> int:
        """Until when to wait for the turn, before another look at the lease of the one that has it."""
        group, now = self._group, now_ns()
        group.check_holder()
        if group.has(self):
            return now
        lease = getattr(group.turn.get(0), "lease", None)
        left_ns = 0 if lease is None else lease.valid_until_ns - now
        return now + (left_ns if left_ns > 0 else self._backend.spec.lease_ms * 1_000_000)

    def _check_awake(self) -> None:
        """Note whether the transaction was woken ahead of its turn in vain."""
        if self.awake:
            self.awake = False  # before the check for the turn
            if not self._group.has(self):
                self._group.in_vain = _IN_VAIN

    def _waits_for_itself(self, owner: int) -> bool:
        """Whether the caller runs a transaction on this lock already, by another lock object."""
        holder = self._group.turn.get(0)
        return isinstance(holder, LockedTransaction) and holder._owner == owner and holder.lease is not None

    def _acquire(
        self,
        engine: Sender,
        open_tracker: OpenTracker,
        state: HolderState,
        owner: int,
        votes: Votes | None,
        made: list[Lease],
    ) -> Generator[Step, Any, Votes | None]:
        """Acquire the lock, and read the data in the same round trip if it is free. Returns the votes with
        the data, or None.
        """
        backend, session, plan = self._backend, self.session, self._plan
        if session is not None:
            yield from session.close(engine)
            self.session = None
        read: Votes | None = None
        if votes is None and not backend.queue.waiters:
            yield from self._let_others_go_first()
            votes = backend.spec.votes(engine, plan.reading, len(plan.keys))
            try:
                if (yield Try(votes, backend.arguments(state))):
                    backend.granted(state, owner, made, votes)
                    read = votes
            except BaseException:
                if not made:
                    backend.undo(engine, state, votes, made)
                raise
        if read is None:
            if votes is not None and votes.verdict == REFUSED and not backend.queue.is_held_here():
                backend.queue.raced_ns = now_ns()
            options = self._options or self._lock._acquire_options(None, None, None, None, {})
            steps = backend.acquire(
                engine, open_tracker, state, owner, options, votes, made, self._started_ns
            )
            if not (yield from steps):
                yield from backend.raise_timeout(engine)
        lease = made[-1]
        lease.special = lease.in_transaction = True
        self._data = {}
        self.lease = lease
        return read

    def _let_others_go_first(self) -> Generator[Step, Any, None]:
        """Pause after several transactions of this process, so that other processes get the lock. If none has
        competed lately, do so only now and then.
        """
        group, now = self._group, now_ns()
        if now >= group.released_ns + JUST_NS:
            return
        competes = now < self._backend.queue.raced_ns + RACE_NS
        if competes or group.releases % _EVERY == 0:
            yield Sleep(now + int((_YIELD_S if competes else _SPIN_S) * 1e9) + int(jitter(_EVEN_S) * 1e9))

    # ---- reading ----

    @staticmethod
    def _values(votes: Votes, count: int) -> list[bytes | int | str | None]:
        """The values that came with the reply to a request, behind the fence if there is one."""
        replies = votes.replies()[0]
        return replies if len(replies) <= count else replies[-count:] if count else []

    def _keep(self, keys: Sequence[bytes], votes: Votes) -> None:
        """Keep the values that came with the reply to a request."""
        data, size = self._data, 0
        for key, value in zip(keys, self._values(votes, len(keys)), strict=False):
            if isinstance(value, str):
                raise TransactionError(
                    f"the transaction on lock {quoted(self._backend.key)} cannot read {quoted(key)}: {value}",
                    self._backend.key,
                )
            assert not isinstance(value, int)
            size += len(key) + len(value or b"")
            data[key] = value
        if size > MAX_BYTES:
            raise ValueError(f"a transaction reads at most {MAX_BYTES:,} bytes, not {size:,}")

    def _read(self, engine: Sender) -> Generator[Step, Any, None]:
        """Read the data that is not known yet, if the lock is still held."""
        backend, lease, data = self._backend, self.lease, self._data
        assert lease is not None
        keys = [key for key in self._plan.keys if key not in data]
        votes = engine.votes(reading(keys), len(keys))
        command, arguments = backend.layout.is_owner(lease)
        yield Ask(votes, command, backend.key, arguments, 1, backend.options.node_timeout_ns)
        if votes.verdict == REFUSED:
            lease.lose()
            raise LockLost(f"lock {backend.key!r} was lost before its data could be read", backend.key)
        if votes.verdict != GRANTED:
            if any("too long" in cause for cause in causes(engine, votes).values()):
                raise ValueError(f"a transaction reads at most {MAX_BYTES:,} bytes: its keys hold more")
            raise unavailable_error(engine, votes, backend.spec, "cannot read the data of")
        self._keep(keys, votes)

    def _check_data(self, engine: Sender, votes: Votes | None) -> Generator[Step, Any, None]:
        """Keep the data that came with the lock, read the rest, and release the lock if that fails, or if the
        server has not counted the holder for the fence.
        """
        backend, lease = self._backend, self.lease
        try:
            if votes is not None and backend.options.fence and lease is not None and not lease.fence_agreed:
                yield from backend.agree(engine, lease)
            if votes is not None:
                self._keep(self._plan.keys, votes)
            if not self.read <= self._data.keys():
                yield from self._read(engine)
        except Exception as error:
            yield from self._release_after(engine, error)
            raise

    # ---- the end ----

    def _release_after(self, engine: Sender, error: BaseException) -> Generator[Step, Any, None]:
        """Write nothing, and release the lock."""
        try:
            yield from self._finish(engine, False)
        except LockError as problem:
            error.add_note(f"and the lock was not released cleanly: {problem}")

    def _finish(self, engine: Sender, applies: bool) -> Generator[Step, Any, None]:
        """Write the data and release the lock, and wait until the server has confirmed that."""
        lease, state, backend = self.lease, self._state, self._backend
        assert lease is not None
        assert state is not None
        if lease.generation != process.generation:
            raise LockNotOwned(
                f"the transaction on lock {backend.key!r} belongs to the parent of this process", backend.key
            )
        session = self.session
        if session is None:
            session = self.session = Session(backend, self._group, lease, self._data)
        if not applies or lease.count > 1:
            self.writes, self.commands = {}, []
            if applies:
                self.error = LockError(
                    f"lock {backend.key!r} was acquired inside its transaction, and not released: nothing was"
                    " written",
                    backend.key,
                )
        backend.forget(state, lease)
        self.lease = None
        lease.abandon()
        if backend.watches:
            backend.forget_loss(lease)
        yield from session.confirm(self, engine)

    def _passes_on(self) -> Session | None:
        """Let the next transaction of this process begin, if one waits and may follow under this lease.
        Returns the session, which then has to confirm this transaction.
        """
        group, lease, state = self._group, self.lease, self._state
        if not group.waiting or self.commands or lease is None or state is None:
            return None
        session: Session = self.session or Session(self._backend, group, lease, self._data)
        self.session = session
        if (
            not session.can_continue()
            or not group.has(self)
            or self._size > MAX_BYTES
            or len(self.writes) > MAX_KEYS
            or lease.count > 1
            or lease.generation != process.generation
        ):
            return None
        state.drop(lease)
        self.lease = None
        if self._backend.watches:
            self._backend.forget_loss(lease)
        session.pass_on(self)
        return session

    def _end(self, engine: Sender, error: BaseException | None) -> Generator[Step, Any, None]:
        """End the block, which has raised ``error`` or nothing."""
        if error is not None:
            yield from self._release_after(engine, error)
            return
        try:
            self._check_size()
        except ValueError as problem:
            yield from self._release_after(engine, problem)
            raise
        yield from self._finish(engine, True)

    def _give_up(self) -> None:
        """Release the lock behind what was sent, and pass the turn on, after an error or an interrupt at any
        point of the end. Never blocks.
        """
        try:
            self._undo_end()
        except BaseException:  # an interrupt
            self._undo_end()
            raise

    def _undo_end(self) -> None:
        backend, session, lease, state = self._backend, self.session, self.lease or self._lease, self._state
        if lease is None and session is not None:
            lease = session.lease
        if lease is None or state is None or lease.generation != process.generation:
            return
        if self.lease is lease:
            backend.forget(state, lease)
        if session is not None:
            session.drop(self)
        else:
            if not lease.ended:
                lease.end()
                backend.spec.undo(backend.engine, lease.value, lease.maybe_written)
                backend.queue.note_release(lease)
            self._group.pass_on(self)
        self.lease = None

    # ---- a transaction that is alone ----

    def _commit_arguments(self) -> tuple[bytes, ...] | None:
        """The arguments of the commit, if the transaction is alone and only writes; None if that is not so.
        From then on the lease belongs to nobody.
        """
        lease, state, backend, group = self.lease, self._state, self._backend, self._group
        if (
            self.session is not None
            or group.waiting
            or self.commands
            or not self.writes
            or self._size > MAX_BYTES
            or len(self.writes) > MAX_KEYS
            or backend.watches
            or backend.spec.confirmation
            or lease is None
            or state is None
            or lease.count > 1
            or lease.generation != process.generation
        ):
            return None
        arguments = group.commit_arguments(backend, lease, self._data, self.writes)
        self._lease = lease
        self.lease = None
        if state.lease is lease:
            state.lease = None
        if backend.queue.lease is lease:
            backend.queue.lease = None
        return arguments

    def _committed(self) -> None:
        """The commit was confirmed, and with it the release."""
        queue, lease = self._backend.queue, self._lease
        assert lease is not None
        lease.end()
        if queue.waiters:
            queue.note_release(lease)
        self._group.finish(self)

    def _confirm(self, engine: Sender, votes: Votes) -> Generator[Step, Any, None]:
        """Find out what has become of a commit that was not confirmed: it is sent again."""
        lease = self._lease
        assert lease is not None
        self.last = True
        self.session = session = Session(self._backend, self._group, lease, self._data, votes.started_ns)
        yield from session.confirm(self, engine)
