"""Sends a transaction's commit, and determines whether it was written.

The server stores each commit's result under a key (the "receipt"), which makes the commit idempotent. Any
caller that does not know the outcome resends the commit: the sender after a lost reply, or another caller in
the batch after the sender was interrupted.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from copy import copy
from enum import Enum
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.transaction.replies import Reply, decode_receipt
from redbolt._locks.redis.transaction.script import Script
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.clients.replicated_node import has_required_replicas
from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import OUTCOME_TEXT, TOO_LONG
from redbolt._redis.engine.drivers import LockSpec, Operation, Sender, Sleep, request_from
from redbolt._redis.engine.outcomes import causes
from redbolt._redis.protocol.packing import MAX_PACKED_BYTES, pack_command
from redbolt._redis.protocol.quorum import GRANTED, NOT_REPLICATED
from redbolt._redis.protocol.server_errors import is_permanent_rejection
from redbolt.errors import (
    LockError,
    ReleaseUnconfirmed,
    is_setup_fault,
    quoted,
)

__all__ = ["IN_DOUBT", "NOT_WRITTEN", "WRITTEN", "Commit", "CommitState"]

_UNKNOWN_OUTCOME_TIMEOUT_NS: Final = (
    10_000_000_000  # how long a commit is resent while its outcome is unknown
)
# How long the server is sure to remember a commit's result: one second less than the receipt key's TTL.
_RECEIPT_VALIDITY_NS: Final = 19_000_000_000
_MIN_BACKOFF_NS: Final = 2_000_000
_MAX_BACKOFF_NS: Final = 100_000_000
_UNRECORDED_PREFIX: Final = "UNRECORDED "


class CommitState(Enum):
    """Whether a commit's data is known to have been written."""

    IN_DOUBT = "not sent yet, or the server has not told the outcome"
    WRITTEN = "the server has written it"
    NOT_WRITTEN = "it is proven that no copy of the commit ever writes it"


IN_DOUBT: Final = CommitState.IN_DOUBT
WRITTEN: Final = CommitState.WRITTEN
NOT_WRITTEN: Final = CommitState.NOT_WRITTEN


def proven_state(attempts: Sequence[Votes], latest: Votes, age_ns: int) -> CommitState:
    """Determine from the server's replies whether a commit was written.

    The script's status is conclusive, since the script checks the receipt of any earlier attempt. Error
    replies are conclusive only if the server itself has rejected every attempt, and there were at least two.
    The first error may have concerned only the replicas or the next holder's key; in that case, the second
    attempt would have found the receipt.

    Args:
        attempts: the replies to each attempt to send the commit, including unanswered attempts.
        latest: the reply to the attempt that has just completed.
        age_ns: the time since the first attempt.
    """
    if latest.verdict != GRANTED:
        is_refused = len(attempts) > 1 and all(
            is_permanent_rejection(_reply_text(votes).encode()) for votes in attempts
        )
        return NOT_WRITTEN if is_refused else IN_DOUBT

    status = latest.outcomes()[0][OUTCOME_TEXT]
    if status == "DONE":
        return WRITTEN
    if status.startswith(_UNRECORDED_PREFIX) and len(attempts) > 1:
        return IN_DOUBT

    if status.removeprefix(_UNRECORDED_PREFIX) == "LOST" and age_ns >= _RECEIPT_VALIDITY_NS:
        return IN_DOUBT
    return NOT_WRITTEN


def _reply_text(votes: Votes) -> str:
    return votes.outcomes()[0][OUTCOME_TEXT]


def _should_reread_receipt(votes: Votes) -> bool:
    """Return whether reading the receipt, which holds the commands' replies, failed but can be retried.

    That is the case if a proxy answered instead of the server, or if the cluster slot has moved.
    """
    reply = votes.replies()[0][0]
    return isinstance(reply, str) and reply != TOO_LONG and not is_permanent_rejection(reply.encode())


class Commit:
    """A commit that can be sent again until its outcome is known.

    Attributes:
        script: the script call to send. Once it is set, the data may have been written.
        state: whether the server has written the data.
        error: why the data was not written, why the outcome is unknown, or that too few replicas confirmed
            the write.
        attempts: the replies to each attempt to send the commit.
        pipelined: the commands pipelined with the first attempt, if there was room for them.
    """

    __slots__ = (
        "_lease",
        "_receipt",
        "_sent_ns",
        "_spec",
        "_thread",
        "attempts",
        "error",
        "loss_text",
        "pipelined",
        "script",
        "state",
    )

    def __init__(self, lease: Lease, spec: LockSpec) -> None:
        self.state: CommitState = IN_DOUBT
        self.error: LockError | None = None
        self.loss_text = "before its transaction ended: nothing was written"
        self.script: Script | None = None
        self.pipelined: PipelinedCommands | None = None
        self._receipt: bytes | int | str | None = None
        self.attempts: list[Votes] = []
        self._lease = lease
        self._spec = spec
        self._thread = threading.get_ident()
        self._sent_ns = 0

    def discard(self) -> None:
        """Mark the commit as not written, unless it may already have been sent or its outcome is known."""
        if self.script is None and self.state is IN_DOUBT:
            self.state = NOT_WRITTEN

    def resolve(
        self, engine: Sender, pipelined: PipelinedCommands | None = None, retry_until_ns: int = 0
    ) -> Operation[Votes | None]:
        """Send the commit until its outcome is known, or the server has been silent for too long.

        Args:
            engine: sends the requests.
            pipelined: commands to pipeline with the first attempt, such as the next holder's reads.
            retry_until_ns: keep retrying an unresponsive server at least until this time.

        Returns:
            The reply that revealed the outcome, or None if this call did not receive such a reply.
        """
        while self.script is None and self.state is IN_DOUBT:  # another thread still runs the batch
            yield Sleep(now_ns() + _MIN_BACKOFF_NS)
        spec = self._spec
        timeout_ns = spec.node_timeout_ns
        script = self.script
        replica_error = ""
        backoff_ns = _MIN_BACKOFF_NS
        now = now_ns()
        self._sent_ns = self._sent_ns or now
        until_ns = now + (
            timeout_ns if timeout_ns > _UNKNOWN_OUTCOME_TIMEOUT_NS else _UNKNOWN_OUTCOME_TIMEOUT_NS
        )
        while script is not None and self.state is IN_DOUBT:
            commands = b""
            count = 0
            if script.commands:
                commands = pack_command((b"GET", script.receipt_key))
                count = 1
            if (
                pipelined is not None
                and len(script.arguments[2]) + len(script.receipt_key) + len(pipelined.commands)
                < MAX_PACKED_BYTES
            ):
                commands += pipelined.commands
                count += pipelined.count
                self.pipelined = pipelined

            pipelined = None
            votes = engine.votes(commands, count)
            if replica_error:
                votes.await_replicas(False)
            self.attempts.append(votes)
            yield request_from((votes, script.command, self._lease.key, script.arguments, 1, timeout_ns, -1))
            age_ns = votes.ended_ns - self._sent_ns
            state = proven_state(self.attempts, votes, age_ns)
            if self.state is not IN_DOUBT:  # another caller has determined the outcome meanwhile
                break

            if state is WRITTEN and script.commands and _should_reread_receipt(votes) and now_ns() < until_ns:
                yield Sleep(now_ns() + _MIN_BACKOFF_NS)
                continue
            if state is not IN_DOUBT:
                self._record_outcome(script, state, votes, replica_error)
                return votes

            text = _reply_text(votes)
            requires_replicas = has_required_replicas(engine.nodes[0]) and not replica_error
            if requires_replicas and (
                text.startswith(NOT_REPLICATED) or is_permanent_rejection(text.encode())
            ):
                # This error hides the script's status, so resend without waiting for replicas.
                replica_error = text
            elif votes.verdict == GRANTED and age_ns >= _RECEIPT_VALIDITY_NS:
                self.error = self._unknown_outcome_error(
                    "the server remembers the outcome for 20 seconds only"
                )
                break
            elif now_ns() >= max(until_ns, retry_until_ns):
                reason = "; ".join(causes(engine, votes).values()) or text or "no answer in time"
                self.error = self._unknown_outcome_error(f"the server did not report the outcome: {reason}")
                break
            else:
                yield Sleep(now_ns() + backoff_ns)
                backoff_ns = min(2 * backoff_ns, _MAX_BACKOFF_NS)
        return None

    def was_written(self, engine: Sender) -> Operation[bool]:
        """Find out whether the data was written.

        Raises:
            ReleaseUnconfirmed: the server does not report the outcome.
            RuntimeError: this was called from an ``update`` function in the same batch, which would deadlock.
        """
        if self.script is None and self.state is IN_DOUBT and self._thread == threading.get_ident():
            raise RuntimeError("call was_written() after update() has ended, not inside its function")
        yield from self.resolve(engine)
        if self.state is IN_DOUBT:
            self.check()
        return self.state is WRITTEN

    def _record_outcome(self, script: Script, state: CommitState, votes: Votes, replica_error: str) -> None:
        """Record the outcome. `state` is set last, since other threads watch it."""
        if state is WRITTEN:
            if script.commands:
                self._receipt = votes.replies()[0][0]
            self.error = self._error_after_write(replica_error) if replica_error else None
        else:
            self.error = self._refusal_error(
                script, votes, _reply_text(votes).removeprefix(_UNRECORDED_PREFIX)
            )
        self.state = state

    def check(self) -> None:
        """Raise the error, if there is one. Each caller gets its own copy."""
        if self.error is not None:
            raise copy(self.error)

    def replies(self) -> list[Reply]:
        """Return the replies to the transaction's commands.

        Raises:
            ReleaseUnconfirmed: the replies cannot be read.
        """
        receipt = self._receipt
        if self.script is not None and isinstance(receipt, bytes):
            try:
                return decode_receipt(receipt, self.script.commands)
            except OverflowError as error:
                receipt = str(error)
        reason = receipt if isinstance(receipt, str) else "the server has deleted them"
        raise self._error_after_write(f"the replies to its commands cannot be read: {reason}")

    # ---- errors ----

    def _refusal_error(self, script: Script, votes: Votes, text: str) -> LockError:
        key = self._lease.key
        if votes.verdict != GRANTED:
            return self._failure_error(text, script.keys)
        if text == "LOST":
            message = explain_loss(self._lease, f"lock {key!r} was lost {self.loss_text}")
            return self._spec.errors.LockLost(message, key)

        outcome, number, *reason = text.split(" ", 2)
        if outcome == "FAILED":
            return self._failure_error(reason[0], script.keys_of_command(int(number)))
        changed = script.key_at(int(number))
        error = self._spec.errors.TransactionConflict(
            f"{quoted(changed)} has expired or was changed after the transaction on lock {quoted(key)} had"
            " read it: nothing was written. Run the transaction again",
            key,
        )
        error.key = changed.decode(errors="backslashreplace")
        return error

    def _failure_error(self, text: str, keys: Sequence[bytes]) -> LockError:
        names = ", ".join([quoted(key) for key in keys[:5]]) + (", ..." if len(keys) > 5 else "")
        errors = self._spec.errors
        error_type = errors.SetupError if is_setup_fault(text) else errors.TransactionError
        key = self._lease.key
        text = text.removeprefix("ERR ")
        return error_type(
            f"the transaction on lock {quoted(key)} failed and wrote nothing: {names}: {text}", key
        )

    def _error_after_write(self, problem: str) -> ReleaseUnconfirmed:
        key = self._lease.key
        return self._spec.errors.ReleaseUnconfirmed(
            f"the transaction on lock {quoted(key)} was written, but {problem}", key
        )

    def _unknown_outcome_error(self, reason: str) -> ReleaseUnconfirmed:
        key = self._lease.key
        return self._spec.errors.ReleaseUnconfirmed(
            f"whether the transaction on lock {key!r} was written is not known: {reason}", key
        )
