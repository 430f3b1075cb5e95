"""The lock handling shared by ``transaction`` and ``update``: read, commit and release.

A transaction waits in the queue of its lock as any other caller. Its commit is one request that writes the
data, hands the lock to the next waiter of the process, and reads the data of that waiter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache, partial

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import fresh_token, on_discard
from redbolt._locks.holders.callers import Caller, store_lease
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.operations.leases import (
    lease_acquired_since,
    undo,
    watch_for_loss,
)
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import is_held_by
from redbolt._locks.redis.operations.release import release
from redbolt._locks.redis.operations.reports import report_interrupt
from redbolt._locks.redis.transaction.call import TransactionCall
from redbolt._locks.redis.transaction.changes import Changes
from redbolt._locks.redis.transaction.commands import (
    ITEM_COMMAND,
    MAX_BYTES,
    PTTL,
    CommandArguments,
    Data,
    Item,
)
from redbolt._locks.redis.transaction.commit import NOT_WRITTEN, WRITTEN, Commit
from redbolt._locks.redis.transaction.commit_hand_off import CommitHandOff
from redbolt._locks.redis.transaction.keys import describe, pack_reads
from redbolt._locks.redis.transaction.script import Script
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.clients.valkey_errors import Errors
from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import TOO_LONG
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.engine.redirected_commands import redirection, retry_while_redirected
from redbolt._redis.protocol.commands import COMMANDS
from redbolt._redis.protocol.keys import related_key
from redbolt._redis.protocol.quorum import GRANTED, REFUSED
from redbolt.errors import LockError, LockLost, quoted

__all__ = ["HeldLocks"]

# Unused suffixes for receipt keys, which store the results of commits. The suffixes are reused, so that a
# heavily used lock leaves few such keys on the server.
_free_receipt_suffixes: list[bytes] = []
process.on_fork(_free_receipt_suffixes.clear)
on_discard(_free_receipt_suffixes.clear)

# This cache speeds up contended locks (instruction-count benchmark "hot transaction"). Locks without a queue
# bypass it, because they may have a new name each time.
_cached_related_key = lru_cache(maxsize=64)(related_key)


class HeldLocks:
    """Tracks a transaction's locks from the acquire until the commit releases them or hands them off.

    All the locks are on one server. `abort` can be called at any point.

    Attributes:
        held: each lock, and the lease that the caller gets.
        lock, lease: the first lock and its lease. Errors name this lock, and requests use its settings.
        hand_offs: for each lease, the commit's hand-off to the next waiter, if there is a waiter.

    Raises:
        LockError: the caller holds one of the locks already.
    """

    __slots__ = (
        "_commit_count",
        "_ended_leases",
        "_is_multi_lock",
        "_receipt_suffix",
        "hand_offs",
        "held",
        "lease",
        "lock",
    )

    def __init__(self, call: TransactionCall, caller: Caller) -> None:
        self._is_multi_lock = call.acquire_all is not None
        self._commit_count = 0
        self._receipt_suffix = b""
        self.held: list[tuple[RedisLock, Lease]] = []
        self.hand_offs: dict[Lease, CommitHandOff] = {}
        self._ended_leases: list[Lease] = []
        for lock in call.locks:
            lease = lock._lock_steps.new_lease(lock, caller, True)
            if lease._previous is not None and is_held_by(caller, lease._previous):
                raise lock._lock_errors.LockError(
                    f"this caller already holds lock {lock._server_key!r}: a transaction acquires the lock"
                    " itself, so start it outside any block that holds the lock",
                    lock._server_key,
                )
            lease._join_transaction()
            self.held.append((lock, lease))
        self.lock, self.lease = self.held[0]

    def take_over(self) -> None:
        """Take the leases that a `MultiLock` has acquired for the caller."""
        self.held = [
            (lock, lease if lease.value else lease_acquired_since(lock, lease)) for lock, lease in self.held
        ]
        self.lock, self.lease = self.held[0]
        for _, lease in self.held:
            lease._join_transaction()

    def prefetched_data(self, items: Collection[Item], pipelined: PipelinedCommands | None) -> Data | None:
        """Return the data that arrived with the acquire. This is the fast path of `read`.

        If the result is None, call `read`, which also raises any errors.
        """
        lease = self.lease
        if not items:
            return {}
        if pipelined is None or pipelined.votes is None or pipelined.token != lease.value:
            return None
        if self.lock._lock_engine.slot is not None and redirection(pipelined.votes):
            return None
        if pipelined.votes is not lease._votes and not self.lock._lock_steps.is_held(lease):
            return None

        try:
            return _parse_data(lease.key, items, pipelined.votes, self.lock._lock_errors)
        except LockError, ValueError:
            return None

    def read(
        self, engine: Sender, items: Collection[Item], pipelined: PipelinedCommands | None = None
    ) -> Operation[Data]:
        """Read items under the lock, unless ``pipelined`` already received them with the acquire.

        Raises:
            TransactionError, ValueError: a key holds the wrong data type, or the data is too large.
            LockLost, NodesUnavailable, SetupError: the server did not confirm that the lock is still held.
        """
        if not items:
            return {}
        lock = self.lock
        lease = self.lease
        key = self.lease.key
        votes = pipelined.votes if pipelined is not None and pipelined.token == lease.value else None
        if votes is None or (lock._lock_engine.slot is not None and redirection(votes)):
            reads = partial(engine.votes, pack_reads(items), len(items))
            spec = lock._lock_spec
            votes = yield from retry_while_redirected(engine, spec, lock._lock_layout.is_owner(lease), reads)
            if votes.verdict == REFUSED:
                lease._lose()
            elif votes.verdict != GRANTED:
                raise unavailable_error(engine, votes, spec, "cannot read the data of")

        # The reads run after the token check, so another holder may have taken the lock in between.
        if votes is not lease._votes and not lease.held:
            message = explain_loss(lease, f"lock {key!r} was lost before its data could be read")
            raise lock._lock_errors.LockLost(message, key)
        return _parse_data(key, items, votes, lock._lock_errors)

    def check_holder(self) -> None:
        """Raise LockError if the user's code has forked, or has reacquired a lock without releasing it."""
        errors = self.lock._lock_errors
        for lock, lease in self.held:
            if not lock._lock_steps.is_held(lease) and lease._inherited:
                raise errors.LockNotOwned(
                    f"the transaction on lock {lease.key!r} belongs to the parent of this process", lease.key
                )
            if lease.count > 1 and (reason := lease._lost_reason):  # a lost lease needs no release
                message = explain_loss(
                    lease, f"lock {lease.key!r} was lost, and nothing was written: {reason}"
                )
                raise errors.LockLost(message, lease.key)
            if lease.count > 1:
                raise errors.LockError(
                    f"lock {lease.key!r} was acquired inside its transaction, and not released: nothing was"
                    " written",
                    lease.key,
                )

    def prepare_commit(self, engine: Sender, commit: Commit, changes: Changes) -> PipelinedCommands | None:
        """Choose the next holders and build the commit's script call.

        Call `Commit.resolve` and `finish_commit` next. The leases are renewed until the commit is written,
        because the server may refuse or delay it.

        Returns:
            The commands to pipeline with the commit. They read the next holder's data, or let the next
            process in the server-side queue take its turn.

        Raises:
            ValueError: the request is too long; the locks stay held.
        """
        self._commit_count += 1
        try:
            self._receipt_suffix = self._receipt_suffix or _free_receipt_suffixes.pop()
        except IndexError:
            self._receipt_suffix = b":" + fresh_token()[:16]

        keys: list[bytes] = []
        holders: list[bytes] = []
        for lock, lease in self.held:
            steps = lock._lock_steps
            queue = steps.queue_of(lease)
            is_held = steps.is_held(lease)
            lease._begin_commit(is_held)
            steps.forget(lock, lease)

            next_holder: CommandArguments = b"", b""
            if queue and queue.waiters:
                if is_held and queue.may_hand_off(lease, lock._lock_profile.options.max_handoffs):
                    self.hand_offs[lease] = CommitHandOff(queue)
                    next_holder = self.hand_offs[lease].reserve(engine)
                else:
                    # Keep the first waiter from trying to acquire until the queue has recorded this release,
                    # which ends this process's turn.
                    queue.note_release_started()

            keys.append(lease.key)
            holders += lease.value, lock._lock_layout.channel
            holders += next_holder

        other_keys = keys[1:]
        related = _cached_related_key if queue else related_key
        other_keys.append(related("redbolt_commit", keys[0]) + self._receipt_suffix)
        try:
            commit.script = Script(
                changes, self._commit_count, other_keys, holders, self.lock._lock_steps.pack_arguments
            )
        except ValueError:
            self._restore_leases()
            raise

        hand_off = self.hand_offs.get(self.lease)
        if hand_off is not None and hand_off.waiter is not None:
            return hand_off.waiter.pipelined
        return queue.ticket if queue and len(keys) == 1 else None

    def finish_commit(
        self,
        engine: Sender,
        commit: Commit,
        votes: Votes | None,
        on_written: Callable[[], None] | None = None,
    ) -> None:
        """Release or hand off the locks after `Commit.resolve` has returned ``votes``.

        If the server has refused the data, the locks stay held.

        ``on_written`` runs before the next waiter is woken, so that the callers in this batch can queue up
        again in time for the next batch.

        Raises:
            LockError: see `Commit.error`.
        """
        if len(commit.attempts) > 1:
            votes = None

        if commit.state is WRITTEN:
            hand_off = self.hand_offs.get(self.lease)
            # Without a hand-off, the pipelined commands belong to this process's server-side queue entry.
            if commit.pipelined is not None and (hand_off is None or hand_off.waiter is None):
                commit.pipelined.votes = votes
            # The receipt key can be reused: the lock's token is gone, so a delayed duplicate of this commit
            # writes nothing.
            _free_receipt_suffixes.append(self._receipt_suffix)
            if on_written is not None:
                on_written()

            for lock, lease in self.held:
                hand_off = self.hand_offs.get(lease)
                if hand_off is None or hand_off.confirm(votes, commit.pipelined):
                    self._finish(engine, lock, lease)
                else:
                    self._abort(engine, lock, lease)
        else:
            self._after_failed_commit(engine, commit)

        if commit.error is not None:
            commit.check()

    def _after_failed_commit(self, engine: Sender, commit: Commit) -> None:
        """Keep the locks if only the data was refused; otherwise release them."""
        if commit.state is NOT_WRITTEN and not isinstance(commit.error, LockLost):
            self._restore_leases()
            return

        if commit.state is NOT_WRITTEN and len(self.held) == 1:
            self.lease._lose()
        self.abort(engine)

    def _restore_leases(self) -> None:
        """Restore the leases after a refused commit, because the locks are still held."""
        for lock, lease in self.held:
            lease._cancel_commit()
            store_lease(lock, lease._caller, lease)
            if lease.on_lost is not None:
                watch_for_loss(lease)
            if lease in self.hand_offs:
                self.hand_offs[lease].deliver_or_requeue()
                del self.hand_offs[lease]

    def release(self, engine: Sender, error: BaseException | None = None) -> Operation[None]:
        """Release the remaining locks in the normal way, without writing any data.

        If ``error`` ended the transaction, a release error is added to it as a note. Otherwise it is raised.
        """
        try:
            for lock, lease in reversed(self.held):
                if lease not in self._ended_leases:
                    lease._leave_transaction()
                    yield from release(lock, engine, lease)
                    self._ended_leases.append(lease)
        except LockError as release_error:
            self.abort(engine)
            if error is None:
                raise
            error.add_note(f"and the lock was not released cleanly: {release_error}")

    def abort(self, engine: Sender) -> None:
        """Release the locks without waiting for replies. Idempotent, and safe to call at any point."""
        if self._is_multi_lock:
            self.take_over()
        for lock, lease in self.held:
            self._abort(engine, lock, lease)

    def _abort(self, engine: Sender, lock: RedisLock, lease: Lease) -> None:
        if not lease.value:
            undo(lock, lease, engine)
        elif lease not in self._ended_leases and lease.generation == process.generation:
            spec = lock._lock_spec
            hand_off = self.hand_offs.get(lease)
            is_lost = not lease._ended and now_ns() >= lease._expiry_ns
            lease._note_ended()
            if hand_off is None or not hand_off.token:
                spec.undo(engine, lease.value, lease._maybe_written)
            elif hand_off.lease is None:
                # The key may hold our token or the next waiter's. Delete either in a single script, so that
                # the commit cannot run between two separate deletes.
                assert spec.hand_off is not None
                engine.undo(
                    spec.key, hand_off.token, -1, COMMANDS[spec.hand_off.undo], (*spec.extra, lease.value)
                )
            self._finish(engine, lock, lease)
            report_interrupt(lock, lease, is_lost)

    def _finish(self, engine: Sender, lock: RedisLock, lease: Lease) -> None:
        """End a lease, and wake the next waiter in this process."""
        hand_off = self.hand_offs.get(lease)
        is_handed_off = hand_off is not None and hand_off.lease is not None
        steps = lock._lock_steps
        steps.end_lease(lease, is_handed_off)
        lease._note_reply()
        steps.forget(lock, lease)
        if hand_off is not None:
            hand_off.deliver_or_requeue()
        if not is_handed_off:
            steps.note_release(lease)
        self._ended_leases.append(lease)


def _parse_data(key: bytes, items: Collection[Item], votes: Votes, errors: Errors) -> Data:
    """Parse the items' values from the last replies in ``votes``. ``key`` names the lock in errors.

    Raises:
        TransactionError, ValueError: a key holds the wrong data type, or the data is too large.
    """
    data: Data = {}
    size = 0
    for item, value in zip(items, votes.replies()[0][-len(items) :]):  # noqa: B905 - the keyword is slow
        if item[ITEM_COMMAND] is PTTL:
            if value in (-1, -2):
                data[item] = b"" if value == -1 else None
            elif isinstance(value, int):
                data[item] = b"%d" % (votes.started_ns + value * 1_000_000)
            continue

        if isinstance(value, str):
            if value == TOO_LONG:
                raise ValueError(
                    f"a transaction reads at most {MAX_BYTES:,} bytes, but the values are larger"
                )
            raise errors.TransactionError(
                f"the transaction on lock {quoted(key)} cannot read {describe(item)}: {value}",
                key,
            )

        data[item] = value = b"%d" % value if isinstance(value, int) else value
        size += len(item[-1]) + len(value or b"")

    if size > MAX_BYTES:
        raise ValueError(f"a transaction reads at most {MAX_BYTES:,} bytes, not {size:,}")
    return data
