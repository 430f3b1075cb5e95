"""What both forms of a transaction do with their locks: read, commit and release.

A transaction waits in the queue of its lock as any other caller. Its commit is one request that writes the
data, hands the lock to the next waiter of the process, and reads the data of that waiter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Sequence
from functools import partial
from typing import Any

from redbolt._base import process
from redbolt._base.events import Source
from redbolt._base.tokens import fresh_token
from redbolt._clients.valkey_errors import Errors
from redbolt._engine import TOO_LONG, Votes
from redbolt._engine.drivers import Sender, Step
from redbolt._engine.outcomes import unavailable_error
from redbolt._engine.redirected import ask_until_served, redirection
from redbolt._holders.blocks import leave_context
from redbolt._holders.reports import ReleaseReport
from redbolt._profile.layout import related_key
from redbolt._redis.quorum import GRANTED, REFUSED
from redbolt._transaction.changes import Changes
from redbolt._transaction.commands import MAX_BYTES, PTTL, Data, Item
from redbolt._transaction.commit import Commit
from redbolt._transaction.held_lock import HeldLock
from redbolt._transaction.keys import described, reading
from redbolt._transaction.script import Script
from redbolt._waiting.waiter import Reader
from redbolt.errors import LockError, LockLost, quoted

__all__ = ["HeldLocks", "data_of", "receipt_names", "unused_receipt_name"]

receipt_names: list[bytes] = []  # those that are not in use: a hot lock has few receipts on its server
process.on_fork(receipt_names.clear)


class HeldLocks:
    """The locks of one transaction, all on one server.

    Attributes:
        locks: each of them.
        first: the one that names the transaction in errors, and whose settings apply to its requests.
    """

    _commits = 0
    _receipt_name = b""
    _is_held = False

    def __init__(self, locks: Sequence[HeldLock]) -> None:
        self.locks = locks
        self.first = locks[0]

    def take_over(self) -> None:
        """Take the leases that a `MultiLock` has acquired."""
        for lock in self.locks:
            lock.take_over()

    def begin(self) -> None:
        """Record that the caller has acquired all of them for the transaction."""
        self._is_held = True
        for lock in self.locks:
            lease = lock.lease
            lease.in_transaction = True

    def read(
        self, engine: Sender, items: Collection[Item], reader: Reader | None = None
    ) -> Generator[Step, Any, Data]:
        """Read items under the lock, unless they came to ``reader`` together with it.

        Raises:
            TransactionError, ValueError: a key has another type, or the data is too large.
            LockLost, NodesUnavailable, SetupError: the server does not confirm the lock.
        """
        if not items:
            return {}
        lock_state, lease = self.first.lock_state, self.first.lease
        votes = None if reader is None else reader.received_with(lease.value)
        if votes is None or redirection(votes):
            reads = partial(engine.votes, reading(items), len(items))
            votes = yield from ask_until_served(
                engine, lock_state.spec, lock_state.layout.is_owner(lease), reads
            )
            if votes.verdict == REFUSED:
                lease.lose()
                raise lock_state.errors.LockLost(
                    f"lock {lock_state.key!r} was lost before its data could be read", lock_state.key
                )
            if votes.verdict != GRANTED:
                raise unavailable_error(engine, votes, lock_state.spec, "cannot read the data of")
        if (
            not lease.held
        ):  # the reads follow the check of the token, and another holder may have come between
            raise lock_state.errors.LockLost(
                f"lock {lock_state.key!r} was lost before its data could be read", lock_state.key
            )
        return data_of(lock_state.key, items, votes, lock_state.errors)

    def release_report(self, sources: Sequence[Source]) -> ReleaseReport:
        """What reports their release, as that of these lock objects."""
        return ReleaseReport(zip(sources, [lock.lease for lock in self.locks], strict=True))

    def end_blocks(self) -> None:
        """Record that the user's ``with`` block has ended. May be called again."""
        for lock in reversed(self.locks):
            if lock.block is not None:
                leave_context(lock.block)
                lock.lock_state.blocks.forget(lock.block)

    def check_holder(self) -> None:
        """Raise LockError if the user's code has left the locks in a state that permits no commit."""
        for lock in self.locks:
            lease, key = lock.lease, lock.lock_state.key
            if lease.inherited:
                raise lock.lock_state.errors.LockNotOwned(
                    f"the transaction on lock {key!r} belongs to the parent of this process", key
                )
            if lease.count > 1:
                raise lock.lock_state.errors.LockError(
                    f"lock {key!r} was acquired inside its transaction, and not released: nothing was"
                    " written",
                    key,
                )

    def commit(
        self,
        engine: Sender,
        commit: Commit,
        changes: Changes,
        on_written: Callable[[], None] | None = None,
    ) -> Generator[Step, Any, None]:
        """Write the changes and pass the locks on. If the server refuses the data, the locks stay held.

        ``on_written`` runs before the next waiter is woken, so that served callers can join its batch.

        Raises:
            ValueError: the request is too long; nothing was sent.
            LockError: see `Commit.error`.
        """
        script = Script(changes, len(self.locks))
        self._commits += 1
        self._receipt_name = self._receipt_name or unused_receipt_name()
        keys: list[bytes] = []
        holders: list[bytes] = []
        for lock in self.locks:
            keys.append(lock.lock_state.key)
            holders += lock.begin_commit()
            if lock.successor is not None:
                lock.successor.note_holder(engine)
        receipt_key = related_key("redbolt_commit", keys[0]) + self._receipt_name
        try:
            commit.prepare(
                script, receipt_key, script.arguments(self._commits, [*keys[1:], receipt_key], holders)
            )
        except ValueError:
            self._keep()
            raise
        waiter = self.first.successor
        votes = reader = None
        if waiter is None and len(self.locks) == 1:
            yield from commit.resolve_and_leave(engine, self.first.lock_state.queue)
        else:
            if waiter is not None and waiter.reader is not None and commit.fits(waiter.reader):
                reader = waiter.reader
            votes = yield from commit.resolve(engine, reader)
        if commit.written:
            receipt_names.append(self._receipt_name)  # the token is gone, so a late copy writes nothing
            if on_written is not None:
                on_written()
        self.conclude(engine, commit, votes, reader)

    def conclude(
        self, engine: Sender, commit: Commit, votes: Votes | None = None, reader: Reader | None = None
    ) -> None:
        """Pass the locks on, keep them or let go of them, as the outcome of a commit says, and raise its
        error.
        """
        if commit.written:
            self._is_held = False
            for lock in self.locks:
                lock.pass_on(engine, votes if len(commit.copies) == 1 else None, reader)
        elif commit.written is None or isinstance(commit.error, LockLost):
            if commit.written is not None and len(self.locks) == 1:
                self.first.lease.lose()
            self.abort(engine)
        else:
            self._keep()
        commit.check()

    def _keep(self) -> None:
        for lock in self.locks:
            lock.cancel_release()

    def release(self, engine: Sender, error: BaseException | None = None) -> Generator[Step, Any, None]:
        """Release the locks that are still held, and write nothing. A problem is raised, or added to the
        ``error`` that has ended the transaction.
        """
        if not self._is_held:
            return
        self._is_held = False
        try:
            for lock in reversed(self.locks):
                yield from lock.release(engine)
        except LockError as problem:
            self.abort(engine)
            if error is None:
                raise
            error.add_note(f"and the lock was not released cleanly: {problem}")

    def abort(self, engine: Sender) -> None:
        """Let go of the locks without waiting for replies. May be called again, and at any point."""
        self._is_held = False
        for lock in self.locks:
            lock.abort(engine)


def data_of(key: bytes, items: Collection[Item], votes: Votes, errors: Errors) -> Data:
    """The values of the items, which are the last replies to a request of the lock ``key``.

    Raises:
        TransactionError, ValueError: a key has another type, or the data is too large.
    """
    data: Data = {}
    size = 0
    for item, value in zip(items, votes.replies()[0][-len(items) :], strict=False):
        if item[0] is PTTL:
            if value in (-1, -2):
                data[item] = b"" if value == -1 else None
            elif isinstance(value, int):
                data[item] = b"%d" % (votes.started_ns + value * 1_000_000)
            continue
        if isinstance(value, str):
            if value == TOO_LONG:
                raise ValueError(f"a transaction reads at most {MAX_BYTES:,} bytes: its keys hold more")
            raise errors.TransactionError(
                f"the transaction on lock {quoted(key)} cannot read {described(item)}: {value}",
                key,
            )
        data[item] = value = b"%d" % value if isinstance(value, int) else value
        size += len(item[-1]) + len(value or b"")
    if size > MAX_BYTES:
        raise ValueError(f"a transaction reads at most {MAX_BYTES:,} bytes, not {size:,}")
    return data


def unused_receipt_name() -> bytes:
    """The end of the key of a receipt."""
    try:
        return receipt_names.pop()
    except IndexError:
        return b":" + fresh_token()[:16]
