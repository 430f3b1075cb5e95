"""Locks without a lock object, by key and token, for `Locker` and the manager style of `RedLock`."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, TypeVar

from redbolt._base.clock import now_ns
from redbolt._clients.valkey_errors import Errors
from redbolt._engine import Engine, Votes
from redbolt._engine.drivers import Attempt, LockSpec, Round, Sender, Step, run
from redbolt._engine.outcomes import unavailable_error
from redbolt._operations.release import repeat_delete
from redbolt._redis.commands import EXTEND, RELEASE
from redbolt._redis.quorum import GRANTED, REFUSED, drift_ns
from redbolt._waiting.queue import Queue
from redbolt._waiting.turn import Turn
from redbolt._waiting.waiter import Waiter
from redbolt.lease import Lease
from redbolt.retry import Retry

__all__ = ["ByKey"]

T = TypeVar("T")


class ByKey:
    """Acquires, extends and releases plain keys on the nodes of an engine. It keeps no state."""

    def __init__(
        self,
        engine: Engine,
        quorum: int,
        node_timeout_ns: int,
        drift_factor: float,
        errors: Errors,
    ) -> None:
        self._errors = errors
        self._engine = engine
        self._quorum = quorum
        self._limit_ns = node_timeout_ns
        self._drift_factor = drift_factor

    def _spec(self, key: bytes, lease_ms: int) -> LockSpec:
        drift = drift_ns(lease_ms, self._drift_factor)
        return LockSpec(key, lease_ms, self._quorum, drift, self._limit_ns, errors=self._errors)

    def acquire(
        self,
        engine: Engine,
        key: bytes,
        lease_ms: int,
        retry: Retry,
        result: Callable[[Votes | None], T],
        limit: float | None = None,
    ) -> T:
        """Acquire a lock in this thread and return the value of ``result``. It is called with the votes of
        the granted attempt, or with None if the lock was not acquired.

        An interrupt during ``result`` still undoes the acquisition. The caller should return the value at
        once.

        Raises:
            NodesUnavailable, SetupError: the last attempt reached no quorum of nodes.
        """
        mine: list[Votes] = []
        try:
            got = run(self.taking(engine, key, lease_ms, retry, mine, limit), engine)
            return result(mine[-1] if got else None)
        except BaseException:
            self.undo(engine, key, mine)
            raise

    def taking(
        self,
        sender: Sender,
        key: bytes,
        lease_ms: int,
        retry: Retry,
        mine: list[Votes],
        limit: float | None = None,
    ) -> Generator[Step, Any, bool]:
        """Acquire a lock, and add the votes of each attempt that may have been granted to ``mine``. If the
        caller is interrupted while this runs, or before it has returned the result, it must call `undo`.
        """
        spec = self._spec(key, lease_ms)
        votes = sender.votes()
        mine.append(votes)
        if (yield Attempt(votes, spec.arguments(None))):
            return True

        def granted(votes: Votes | Lease) -> None:
            assert not isinstance(votes, Lease)  # there are no hand-offs here
            mine.append(votes)

        waiter = Waiter(spec, sender, accepts_handoff=False)
        queue, started_ns = Queue(self._engine), votes.started_ns
        until_ns = None if limit is None else started_ns + int(limit * 1e9)
        turn = Turn(
            sender,
            queue,
            waiter,
            retry,
            granted,
            started_ns=started_ns,
            deadline_ns=until_ns,
            waiting="polling",
        )
        return (yield from turn.wait(votes))

    def undo(self, sender: Sender, key: bytes, mine: list[Votes]) -> None:
        """Undo the attempts that were granted. Safe to call after an interrupt at any point."""
        spec = self._spec(key, 0)
        for votes in mine:
            if votes.verdict == GRANTED:
                spec.undo(sender, votes.token, votes.maybe_written)

    def release(self, sender: Sender, key: bytes, token: bytes) -> Generator[Step, Any, bool]:
        """Release a lock; False if no node had its token.

        Raises:
            ReleaseUnconfirmed: no quorum of nodes confirmed it in time.
        """
        spec = self._spec(key, 0)
        votes = sender.votes()
        yield Round(votes, RELEASE, key, (token,), self._quorum, self._limit_ns)
        if votes.verdict != GRANTED:
            yield from repeat_delete(sender, spec, (RELEASE, (token,)), -1, votes, votes.started_ns)
            return True  # an earlier delete may have removed the token
        return votes.deleted > 0

    def extend(self, sender: Sender, key: bytes, token: bytes, length_ms: int) -> Generator[Step, Any, bool]:
        """Set the TTL of a lock, starting now; False if the token does not hold the lock any more.

        Raises:
            NodesUnavailable, SetupError: too few nodes answered.
        """
        spec = self._spec(key, length_ms)
        votes = sender.votes()
        yield Round(votes, EXTEND, key, (token, b"%d" % length_ms), self._quorum, self._limit_ns)
        if votes.verdict not in (GRANTED, REFUSED):
            raise unavailable_error(sender, votes, spec, "cannot extend")
        if votes.verdict == GRANTED and now_ns() < votes.started_ns + length_ms * 1_000_000 - spec.drift_ns:
            return True
        if votes.maybe_written:  # the lock is lost: no node should keep the token for the whole TTL
            spec.undo(sender, token, votes.maybe_written)
        return False
