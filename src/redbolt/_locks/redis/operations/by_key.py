"""Locking by key and token, without a lock object. Used by `Locker` and the manager-style `RedLock` API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from redbolt._base.arguments import key_bytes, token_bytes
from redbolt._base.clock import now_ns
from redbolt._base.retry import Retry
from redbolt._locks.holders.release_outcome import Outcome, ReleaseEvidence
from redbolt._locks.redis.operations.late_grants import is_expired_grant
from redbolt._locks.redis.operations.release import (
    classify_delete,
    is_delete_only_delayed,
    retry_delete,
    unconfirmed_release_error,
)
from redbolt._locks.redis.operations.replication import has_stalled
from redbolt._locks.redis.operations.restore import restore
from redbolt._locks.redis.operations.restore_throttle import can_await_all, claim_restore
from redbolt._locks.redis.operations.write_order import Writer, run_shared
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.wait_loop import WaitLoop, WaitOptions
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.clients.node import Node, check_key
from redbolt._redis.engine import Engine, Votes
from redbolt._redis.engine.drivers import Attempt, LockSpec, Operation, Request, Sender, run
from redbolt._redis.engine.outcomes import met_failover, unavailable_error
from redbolt._redis.protocol.commands import ACQUIRE, EXTEND, IS_OWNER, RELEASE, RENEW
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, drift_ns
from redbolt._redis.protocol.timeouts import remaining_timeout_ns

__all__ = ["KeyOperations", "acquire_key", "acquire_key_in_thread"]


class KeyOperations(NamedTuple):
    """Acquires, extends and releases plain keys. It keeps no state.

    Attributes:
        spec: the quorum, node timeout and exception classes.
        drift_factor: the maximum clock drift, as a fraction of a lease.
        prefix: the key prefix.
        key_rewriting_nodes: the nodes whose client may change the names of keys.
    """

    spec: LockSpec
    drift_factor: float
    prefix: str | bytes
    key_rewriting_nodes: tuple[Node, ...]

    def spec_for(self, name: str | bytes, lease_ms: int = 0) -> LockSpec:
        """Validate a lock name, and return the request parameters for that lock."""
        key = key_bytes(self.prefix, name)
        check_key(self.key_rewriting_nodes, name, key)
        return self.spec._replace(key=key, lease_ms=lease_ms, drift_ns=drift_ns(lease_ms, self.drift_factor))

    def release(self, sender: Sender, name: str | bytes, raw_token: str | bytes) -> Operation[bool]:
        """Release a lock. Return False if no node had the token.

        Raises:
            ReleaseUnconfirmed: no quorum confirmed the release in time, or the lock may have been lost.
        """
        spec = self.spec_for(name)
        token = token_bytes(raw_token)
        call = RELEASE, (token,)

        votes = sender.votes()
        yield Request(votes, RELEASE, spec.key, (token,), spec.quorum, spec.node_timeout_ns)
        first_votes = votes
        started_ns = votes.started_ns
        is_retry = votes.verdict != GRANTED
        is_loss_ruled_out = is_retry and is_delete_only_delayed(sender, votes)
        if is_retry:
            votes = yield from retry_delete(sender, spec, call, -1, votes, started_ns)

        evidence = ReleaseEvidence(votes.deleted > 0, is_retry=is_retry, is_loss_ruled_out=is_loss_ruled_out)
        outcome = yield from classify_delete(sender, spec, call, first_votes, evidence, started_ns)
        if outcome is Outcome.UNCONFIRMED:
            raise unconfirmed_release_error(spec)
        return outcome is Outcome.RELEASED

    def extend(
        self, sender: Sender, name: str | bytes, raw_token: str | bytes, length_ms: int
    ) -> Operation[bool]:
        """Set a lock's TTL, starting now. Return False if the token no longer holds the lock.

        Raises:
            NodesUnavailable, SetupError: too few nodes answered.
        """
        spec = self.spec_for(name, length_ms)
        token = token_bytes(raw_token)
        writer = Writer(sender, spec.key, token, spec.node_timeout_ns)
        write = self._extend(sender, spec, token, writer)
        return (yield from run_shared(writer, sender, (spec, sender.nodes), write))

    def _extend(self, sender: Sender, spec: LockSpec, token: bytes, writer: Writer) -> Operation[bool]:
        length_ms = spec.lease_ms
        yield from writer.wait(sender)
        votes = yield from _set_ttl(sender, spec, token, writer)
        if votes.verdict not in (GRANTED, REFUSED):
            raise unavailable_error(sender, votes, spec, "cannot extend")

        valid_until_ns = votes.started_ns + length_ms * 1_000_000 - spec.drift_ns
        may_lack_token = votes.no if votes.awaits_all else votes.yes < len(sender.nodes)
        is_extended = votes.verdict == GRANTED and now_ns() < valid_until_ns
        query = token, b"%d" % len(token)
        restored = 0
        if is_extended and may_lack_token and claim_restore(spec.key, token):
            restored = yield from restore(sender, spec, votes, ACQUIRE, (IS_OWNER, query))
        # Check ownership again, because another process may have released the lock just before the key was
        # restored.
        if restored:
            timeout_ns = remaining_timeout_ns(spec.node_timeout_ns, now_ns() - votes.started_ns)
            check = sender.votes()
            yield Request(check, IS_OWNER, spec.key, query, spec.quorum, timeout_ns)
            valid_until_ns = 0 if check.verdict == REFUSED else valid_until_ns
        if votes.verdict == GRANTED and now_ns() < valid_until_ns:
            return True

        if written := votes.maybe_written | restored:  # the lock is lost: no node should keep the token
            spec.undo(sender, token, written)
        return False


def _set_ttl(sender: Sender, spec: LockSpec, token: bytes, writer: Writer) -> Operation[Votes]:
    """Send an extension, and repeat it while it is queued behind another write. Return the last votes."""
    began_ns = now_ns()
    timeout_ns = spec.node_timeout_ns
    while True:
        votes = sender.votes()
        # Wait for all nodes, so that a missing key is restored before this call returns. Any process may
        # release the token, and a background restore could arrive after that release. Skip the wait if an
        # unresponsive node could use up the lease.
        votes.awaits_all = can_await_all(spec, spec.lease_ms * 1_000_000)
        request = Request(votes, EXTEND, spec.key, (token, b"%d" % spec.lease_ms), spec.quorum, timeout_ns)
        yield request
        if met_failover(votes):
            yield request
        backoff = writer.backoff_if_queued(votes, began_ns, spec.node_timeout_ns)
        if backoff is None:
            return votes
        yield backoff
        timeout_ns = remaining_timeout_ns(spec.node_timeout_ns, now_ns() - began_ns)


def acquire_key(
    engine: Engine, sender: Sender, spec: LockSpec, retry: Retry, timeout: float | None, attempts: list[Votes]
) -> Operation[Votes | None]:
    """Acquire a lock, and return the votes of the granted attempt, or None. Each attempt that may have been
    granted is recorded in ``attempts``, and is undone if an exception occurs.
    """
    until_ns = None if timeout is None else now_ns() + int(timeout * 1e9)
    late_grants = 0
    try:
        while (
            votes := (yield from _retry_until_granted(engine, sender, spec, retry, until_ns, attempts))
        ) is not None:
            is_usable = not is_expired_grant(votes)
            if is_usable and has_stalled(engine, votes.started_ns):
                is_usable = yield from _restart(sender, spec, votes)
            if is_usable:
                return votes

            _undo(sender, spec, attempts)
            late_grants += 1
            if late_grants == retry.count or (until_ns is not None and now_ns() >= until_ns):
                break
        return None
    except BaseException:
        _undo(sender, spec, attempts)
        raise


def _restart(sender: Sender, spec: LockSpec, grant: Votes) -> Operation[bool]:
    """Give a stalled grant its full TTL back. Return whether it is still held."""
    votes = sender.votes()
    arguments = grant.token, b"%d" % spec.lease_ms
    yield Request(votes, RENEW, spec.key, arguments, spec.quorum, spec.node_timeout_ns)
    return votes.verdict != REFUSED and not is_expired_grant(grant)


def _retry_until_granted(
    engine: Engine, sender: Sender, spec: LockSpec, retry: Retry, until_ns: int | None, attempts: list[Any]
) -> Operation[Votes | None]:
    """Retry until an attempt is granted. The grant may have expired by the time the caller resumes.

    ``attempts`` receives only votes. Its item type is Any because the `WaitLoop` callback can also receive a
    handed-off lease, although this waiter accepts no hand-offs.
    """
    votes = sender.votes()
    attempts.append(votes)
    if (yield Attempt(votes, spec.arguments(None))):
        return votes
    if met_failover(votes) and (yield Attempt(votes, spec.arguments(None))):
        return votes

    options = WaitOptions(retry, attempts.append, votes.started_ns, until_ns, waiting="polling")
    wait_loop = WaitLoop(sender, Queue(engine), Waiter(spec, sender, accepts_handoff=False), options)
    return attempts[-1] if (yield from wait_loop.wait(votes)) else None


def acquire_key_in_thread[T](
    engine: Engine,
    spec: LockSpec,
    retry: Retry,
    timeout: float | None,
    make_result: Callable[[Votes | None], T],
) -> T:
    """Run `acquire_key`, and return ``make_result(votes)``. If either call is interrupted, the lock is
    released. This protection ends when the function returns, so the caller should return the value
    immediately.
    """
    attempts: list[Votes] = []
    try:
        return make_result(run(acquire_key(engine, engine, spec, retry, timeout, attempts), engine))
    except BaseException:
        _undo(engine, spec, attempts)
        raise


def _undo(sender: Sender, spec: LockSpec, attempts: list[Votes]) -> None:
    """Delete the keys that granted attempts wrote. Safe to call more than once."""
    for votes in attempts:
        if votes.verdict == GRANTED:
            spec.undo(sender, votes.token, votes.maybe_written)
    attempts.clear()
