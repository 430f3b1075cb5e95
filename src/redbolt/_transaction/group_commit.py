"""Transactions that follow one another under one lease, and what is sent for them.

A transaction that ends while others wait passes the lease and the data on at once, before its writes have
reached the server. They are sent when the commit that is under way was answered, together with those that
have collected meanwhile ("group commit"). No transaction returns before the server has confirmed its own
writes. The server writes only if the token still holds the lock, and a token never comes back. So if one
commit is refused, all later ones under the token are refused, too: nothing is written that builds on data
which was not.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Ask, Sender, Sleep, Step, Wait
from redbolt._engine.outcomes import causes
from redbolt._redis.commands import COMMIT, DELETE_LATCH, RUN_AND_COMMIT, Command
from redbolt._redis.packing import pack_arguments, pack_command
from redbolt._redis.quorum import GRANTED, SHORTFALL, UNDECIDED
from redbolt._redis.server_errors import is_setup_fault, meaning_of, passes
from redbolt._transaction.commands import (
    ASSIGN,
    DELETE,
    MAX_BYTES,
    assignments,
    commit_words,
    keys_of,
    results_of,
)
from redbolt._transaction.section import Group, Section
from redbolt.errors import LockError, LockLost, ReleaseUnconfirmed, SetupError, TransactionError, quoted
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._holders.states import HolderState
    from redbolt._lock.backend import LockBackend

__all__ = ["Session"]

_RESOLVE_NS: Final = 10_000_000_000  # how long to ask for the outcome; the receipt lives twice as long
_RECEIPT_NS: Final = 19_000_000_000  # the receipt of a release lives for a second more
_CHECK_NS: Final = 1_000_000_000
_PAUSE_NS: Final = 2_000_000
_LONGEST_PAUSE_NS: Final = 100_000_000
_FEW_REPLICAS: Final = SHORTFALL.partition("%")[0]


class _Closing(Section):
    """Releases the lock behind what is under way. Nobody waits for it."""

    last = cancelled = True

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session

    def wake(self) -> None:
        """Release the lock now, if nobody else does."""
        self._session.release_if_left(self)


class Session:
    """See the module.

    Attributes:
        backend: of the lock whose transaction has acquired the lease.
        lease: the lease of the transaction that runs, or that has just passed it on.
        data: what is known of the data that the lock guards.
        turns: how often the lease may still be passed on.
        failure: why later transactions cannot be confirmed any more.
    """

    __slots__ = (
        "_flight", "_is_plain", "_number", "_receipt", "_releases", "_sender", "_sent_ns", "_shortfall",
        "_singly", "_spoiled", "_token", "_unsent", "_until_ns", "backend", "data", "failure", "group",
        "lease", "turns",
    )  # fmt: skip

    def __init__(
        self,
        backend: LockBackend,
        group: Group,
        lease: Lease,
        data: dict[bytes, bytes | None],
        sent_ns: int = 0,
    ) -> None:
        self.backend = backend
        self.group = group
        self.lease = lease
        self.data = data
        self.turns = backend.options.max_handoffs
        self._until_ns = lease.started_ns + lease.length_ms * 500_000
        self._is_plain = backend.is_plain and not backend.layout.is_reentrant
        self.failure: LockError | None = None
        self._token = lease.value
        self._receipt = group.receipt(backend)
        self._number = 0  # of the last commit
        self._unsent: deque[Section] = deque()  # with those that are under way
        self._flight: list[Section] = []  # they are under way, or were when their sender was interrupted
        self._singly = False  # whether these are sent one by one
        self._sent_ns = sent_ns  # when they were first sent
        self._shortfall = ""  # why too few replicas have confirmed the last commit
        self._releases = False  # whether a release without data was sent
        self._sender: dict[int, Section] = {}  # item 0: who sends
        self._spoiled: set[bytes] = set()  # keys whose new value was refused, after others had read it

    # ---- the lease ----

    def can_continue(self) -> bool:
        """Whether another transaction may follow under this lease. It gets at least half of the lease."""
        until_ns = min(self._until_ns, self.lease.valid_until_ns)  # 0 after a loss
        return self.turns > 0 and self.failure is None and not self._spoiled and now_ns() < until_ns

    def hand_to(self, backend: LockBackend, state: HolderState, owner: int) -> Lease:
        """Make another caller the holder of the lease."""
        self.turns -= 1
        before = self.lease
        if self._is_plain and backend.is_plain and not before.was_read and state.lease is None:
            # Nobody else refers to it.
            before.owner = owner
            before._lock = backend.lock
            state.lease = before
            return before
        self.lease = lease = before.successor(owner)
        before.pass_on()
        lease.belong(backend.lock)
        backend.hold(state, owner, lease)
        lease.special = lease.in_transaction = True
        return lease

    def end(self) -> None:
        """Nobody takes the lease that was passed on: release it behind what is under way, and let the next
        transaction begin then. Only for the one that has the turn. Never blocks.
        """
        closing = _Closing(self)
        self._unsent.append(closing)
        self.group.turn[0] = closing
        closing.wake()

    def close(self, engine: Sender) -> Generator[Step, Any, None]:
        """Release the lock behind what is under way, and wait for that."""
        try:
            yield from self.confirm(Section(), engine)
        except LockError:
            pass  # it concerns the transactions before

    def _release_unconfirmed(self) -> None:
        """Release the lock without waiting for the reply."""
        lease, backend = self.lease, self.backend
        lease.end()
        backend.spec.undo(backend.engine, self._token, lease.maybe_written)
        backend.queue.note_release(lease)

    # ---- commits ----

    def confirm(self, section: Section, engine: Sender) -> Generator[Step, Any, None]:
        """Commit the last transaction of the session, and release the lock.

        Raises:
            LockError: nothing of the transaction was written, or it is not known.
        """
        section.last = True
        try:
            self._unsent.append(section)
            while not section.done:
                if self.may_send(section):
                    yield from self.send(section, engine)
                else:
                    wake_event = section.prepare_to_wait(engine)
                    if not section.done:
                        yield Wait(wake_event, self.check_ns())
        except BaseException:
            self.drop(section)
            raise
        if section.error is not None:
            raise section.error

    def pass_on(self, section: Section) -> None:
        """Note what a transaction has written, and let the next one begin. The caller then waits until the
        transaction is `Section.done`, and sends when it `may_send`.
        """
        if section.writes:
            self.data.update(section.writes)
        self._unsent.append(section)
        if not self.group.pass_on(section, self):
            self.end()

    def may_send(self, section: Section) -> bool:
        """Whether a transaction that waits for its outcome has to send. No other one may then, until `send`
        ends, or until its event loop is closed.
        """
        sender = self._sender.setdefault(0, section)
        if sender is not section and sender.is_stranded():
            thread = get_ident()
            if vars(sender).setdefault("dropped_by", thread) == thread:  # only one thread may drop it
                self.drop(sender)
        return self._sender.setdefault(0, section) is section

    @staticmethod
    def check_ns() -> int:
        """Until when to wait for the outcome, before another look at the one that sends."""
        return now_ns() + _CHECK_NS

    def send(self, section: Section, engine: Sender) -> Generator[Step, Any, None]:
        """Send what has collected, unless that was done, and leave the rest to another one."""
        if not section.done:
            yield from self._send(engine)
        self._stop_sending(section)

    def drop(self, section: Section) -> None:
        """The caller of a transaction was interrupted, or does not wait for its outcome any more. May be
        called again, and at any time.
        """
        section.cancelled = True
        self._stop_sending(section)
        if self.group.has(section) and not (section.last and section in self._unsent):
            self.end()
        else:
            self.group.wake_holder()

    def release_if_left(self, closing: Section) -> None:
        """Release the lock if no caller waits for a commit that is to be sent before."""
        if self._sender.get(0, closing) is closing:
            self._stop_sending(closing)

    def _stop_sending(self, section: Section) -> None:
        """Let another one send. May be called again."""
        sender = self._sender
        while True:
            if sender.get(0) is section:
                if self._flight and self._flight[-1].done:
                    self._confirm()
                sender.pop(0, None)
            unsent = self._unsent.copy()
            for other in unsent:
                if not other.done and not other.cancelled:
                    other.wake()
                    return
            # All their callers have gone. If there is no last one yet, it will send them.
            if not unsent or not unsent[-1].last or sender.setdefault(0, section) is not section:
                return
            if self._unsent and not self._unsent[-1].done:
                self._abandon()

    def _abandon(self) -> None:
        """Give up commits whose callers have gone, and release the lock. They may have been executed."""
        last = self._unsent[-1]
        self._release_unconfirmed()
        self.group.pass_on(last)
        self._unsent.clear()
        self._flight = []

    def _send(self, engine: Sender) -> Generator[Step, Any, None]:
        """Send what has collected, and tell its transactions the outcome."""
        batch = self._flight
        if not batch:
            self._number += 1  # first: no other commit may have the same number
            self._singly = False
            self._sent_ns = self._sent_ns if self._number == 1 and self._sent_ns else now_ns()
            batch = self._flight = self._next_batch()
        if not batch[-1].done:
            yield from self._send_batch(engine, batch)
            for section in batch:
                section.done = True
        self._confirm()

    def _send_batch(self, engine: Sender, batch: Sequence[Section]) -> Generator[Step, Any, None]:
        """Find out what becomes of these transactions."""
        writes: dict[bytes, bytes | None] = {}
        for section in batch:
            writes.update(section.writes)
        if self.failure is not None:
            self._refuse(batch, self.failure)
            return
        if not (self._singly or batch[0].commands or self._spoiled):
            if not writes:
                if batch[-1].last:
                    yield from self._release(engine, batch)
                return
            if (yield from self._commit(engine, writes, batch[-1].last)):
                for section in batch:
                    if section.writes:
                        section.error = self._unconfirmed()
                return
        self._singly = True
        yield from self._send_singly(engine, batch)

    def _confirm(self) -> None:
        """Tell the transactions whose outcome is known. May be called again, if it was interrupted."""
        batch = self._flight
        for section in batch:
            section.wake()
        if batch[-1].last:
            self._finish(batch[-1])
        unsent = self._unsent
        while unsent and unsent[0].done:
            unsent.popleft()
        self._flight = []

    def _next_batch(self) -> list[Section]:
        """The transactions whose writes are sent together. One that runs commands is sent alone, and one that
        sets a deleted key comes later, so that the delete ends the key's time to live.
        """
        batch: list[Section] = []
        deleted: set[bytes] = set()
        size = 0
        for section in self._unsent.copy():
            size += sum([len(key) + len(value or b"") + 50 for key, value in section.writes.items()])
            if batch and (section.commands or size > MAX_BYTES or not deleted.isdisjoint(section.writes)):
                break
            batch.append(section)
            deleted.update([key for key, value in section.writes.items() if value is None])
            if section.commands:
                break
        return batch

    def _finish(self, section: Section) -> None:
        """The lock is released: the next transaction acquires it anew."""
        lease, backend = self.lease, self.backend
        lease.end()
        backend.forget_loss(lease)
        if lease.latch:
            backend.engine.post(DELETE_LATCH, lease.latch, ())
        if backend.queue.waiters:
            backend.queue.note_release(lease)
        self.group.releases += 1
        self.group.released_ns = now_ns()
        self.group.pass_on(section)

    def _refuse(self, batch: Sequence[Section], error: LockError) -> None:
        """Tell transactions that nothing of them was written; each gets an error of its own."""
        self.failure = error
        for section in batch:
            if not section.done and section.error is None:
                section.error = type(error)(error.message, error.lock_name)
        if not self.lease.ended:
            if isinstance(error, LockLost):
                self.lease.lose()
            else:
                self.lease.end()
                self.backend.spec.undo(self.backend.engine, self._token, self.lease.maybe_written)

    def _head(self, last: bool) -> list[bytes]:
        """The first arguments of both scripts."""
        return [self._token, b"%d" % self._number, b"%d" % last, self.backend.spec.channel]

    def _commit(
        self, engine: Sender, writes: Mapping[bytes, bytes | None], last: bool
    ) -> Generator[Step, Any, bool]:
        """Write data, and release the lock if this is the last commit. False if that was refused."""
        words = commit_words(self._receipt, {}, writes, self._head(last))  # `data` has new values already
        votes = yield from self._ask(engine, COMMIT, 2 + len(writes), words)
        return votes is not None and votes.verdict == GRANTED

    def _ask(
        self, engine: Sender, command: Command, keys: int, words: list[bytes], companions: bytes = b""
    ) -> Generator[Step, Any, Votes | None]:
        """Send a script until the server has answered, and its replicas if the lock wants that. An answer
        that was lost is asked for again: the script does nothing twice.

        Returns:
            The votes; None if the outcome stays unknown.
        """
        spec = self.backend.spec
        arguments = self._token, b"%d" % keys, pack_arguments(words)
        count = 1 if companions else 0
        self._shortfall = ""
        until_ns, pause_ns = now_ns() + max(spec.node_timeout_ns, _RESOLVE_NS), _PAUSE_NS
        while True:
            waits = spec.confirmation and not self._shortfall
            votes = spec.confirmed(engine, companions, count) if waits else engine.votes(companions, count)
            yield Ask(votes, command, spec.key, arguments, 1, spec.node_timeout_ns)
            if votes.verdict != UNDECIDED:
                return votes
            cause = votes.outcomes()[0][1]
            if _is_final(cause) or cause.startswith(_FEW_REPLICAS):
                if not waits:
                    return votes
                self._shortfall = cause  # perhaps that of the script: its answer comes without the replicas
                continue
            now = now_ns()
            if now >= until_ns:
                self._refuse_unknown(engine, votes)
                return None
            yield Sleep(now + pause_ns)
            pause_ns = min(2 * pause_ns, _LONGEST_PAUSE_NS)

    def _unconfirmed(self) -> ReleaseUnconfirmed | None:
        """The error if too few replicas have confirmed what was written."""
        if not self._shortfall:
            return None
        key = self.backend.key
        return ReleaseUnconfirmed(
            f"the transaction on lock {quoted(key)} was written, but {self._shortfall}", key
        )

    def _refuse_unknown(self, engine: Sender, votes: Votes) -> None:
        key = self.backend.key
        why = "; ".join(causes(engine, votes).values()) or "in time"
        self._refuse(
            self._flight,
            ReleaseUnconfirmed(
                f"whether the transaction on lock {key!r} was written is not known: the server did not"
                f" answer: {why}",
                key,
            ),
        )

    def _release(self, engine: Sender, batch: Sequence[Section]) -> Generator[Step, Any, None]:
        """Release the lock after transactions that have written nothing."""
        backend, spec, first = self.backend, self.backend.spec, not self._releases
        self._releases = True
        command, arguments = backend.layout.release(self.lease)
        until_ns = now_ns() + spec.node_timeout_ns
        while True:
            votes = engine.votes()
            yield Ask(votes, command, spec.key, arguments, 1, spec.node_timeout_ns)
            if votes.verdict == GRANTED:
                if first and not votes.deleted:
                    self._refuse(batch, self._lost())
                return
            if now_ns() >= until_ns:
                self._refuse_unknown(engine, votes)
                return
            first = False
            yield Sleep(now_ns() + _PAUSE_NS)

    # ---- one by one ----

    def _send_singly(self, engine: Sender, batch: Sequence[Section]) -> Generator[Step, Any, None]:
        """Commit each transaction by itself, to run its commands, or to find out which one is refused."""
        for section in batch:
            if section.done:  # sent before an interrupt
                continue
            if self.failure is not None:
                self._refuse([section], self.failure)
            elif built_on := section.read & self._spoiled:
                section.error = TransactionError(
                    f"the transaction on lock {quoted(self.backend.key)} has read {quoted(min(built_on))},"
                    " whose new value was refused: nothing was written",
                    self.backend.key,
                )
            else:
                yield from self._run(engine, section)
            if _is_refused(section):
                self._spoiled.update(section.writes)
            else:
                self._spoiled.difference_update(section.writes)
            if section is not batch[-1]:
                self._number += 1  # first: a command must not have the number of another one
                section.done = True
        last = batch[-1]
        if last.last and _is_refused(last) and self.failure is None:
            yield from self._release(engine, ())

    def _run(self, engine: Sender, section: Section) -> Generator[Step, Any, None]:
        """Run the commands of one transaction."""
        commands = section.commands or assignments(section.writes)
        before = [index for index, command in enumerate(commands) if command[0] not in (ASSIGN, DELETE)]
        saved: dict[bytes, None] = {}  # keys of the commands before the last one that may fail
        others: dict[bytes, None] = {}
        for index, command in enumerate(commands):
            for key in keys_of(command):
                (saved if before and index < before[-1] else others).setdefault(key)
        keys = [*saved, *[key for key in others if key not in saved]]
        numbers = {key: b"%d" % number for number, key in enumerate(keys, 3)}
        words = [self._receipt, *keys, *self._head(section.last), b"%d" % len(saved)]
        for command in commands:
            if command[0] in (ASSIGN, DELETE):
                command = (command[0], numbers[command[1]], *command[2:])
            words += [b"%d" % len(command), *command]
        votes = yield from self._ask(
            engine, RUN_AND_COMMIT, 2 + len(keys), words, pack_command((b"GET", self._receipt))
        )
        if votes is None:
            return
        text = votes.outcomes()[0][1]
        if votes.verdict != GRANTED:
            section.error = self._error(text, keys)
        elif text == "LOST":
            if now_ns() - self._sent_ns < _RECEIPT_NS:
                self._refuse([section], self._lost())
            else:
                self._refuse_unknown(engine, votes)
        elif text != "DONE":
            number, _, reason = text.partition(" ")
            section.error = self._error(reason, keys_of(commands[int(number) - 1]) or keys)
        elif self._shortfall:
            section.error = self._unconfirmed()
        elif section.commands:
            receipt = votes.replies()[0][0]
            if isinstance(receipt, bytes) and b"\n" in receipt:
                section.results = results_of(receipt, commands)
            else:
                why = receipt if isinstance(receipt, str) else "the server has deleted them"
                if isinstance(receipt, bytes):
                    why = "they have more than 1,000,000 bytes"
                section.error = ReleaseUnconfirmed(
                    f"the transaction on lock {quoted(self.backend.key)} was written, but the replies to its"
                    f" commands cannot be read: {why}",
                    self.backend.key,
                )

    def _error(self, text: str, keys: Sequence[bytes]) -> LockError:
        names = ", ".join([quoted(key) for key in keys[:5]]) + (", ..." if len(keys) > 5 else "")
        kind = SetupError if is_setup_fault(text) else TransactionError
        return kind(
            f"nothing of the transaction on lock {quoted(self.backend.key)} was written: {names}:"
            f" {text.removeprefix('ERR ')}",
            self.backend.key,
        )

    def _lost(self) -> LockLost:
        key = self.backend.key
        return LockLost(f"lock {key!r} was lost before its transaction ended: nothing was written", key)


def _is_refused(section: Section) -> bool:
    """Whether nothing of it was written. What is not confirmed is written, or may be."""
    return section.error is not None and not isinstance(section.error, ReleaseUnconfirmed)


def _is_final(cause: str) -> bool:
    """Whether a cause is an error of the server that will not pass soon, so the command was not executed."""
    # Before Redis 7.0, the error of a command in a script begins with its place there.
    place = re.match(r"@user_script: ?\d+: ?-?", cause)
    text = cause[place.end() :] if place else cause.lstrip("-")
    code = text.partition(" ")[0]
    is_error = place is not None or code.isupper()
    return is_error and (code == "OOM" or not passes(meaning_of(text.encode())))
