"""Retries a caller's last attempt after a split vote, so that a free lock is not reported as taken.

Concurrent callers each win their nearest servers, so no caller reaches a quorum. A holder whose token is
missing on one server produces the same votes, so the servers' tokens are read to tell the two cases apart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._base.retry import jitter
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Operation, Request, Sender, Sleep
from redbolt._redis.protocol.commands import EXISTS, HOLDER_QUERIES
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, YES
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns

__all__ = ["has_holder", "is_split_vote", "retry_split_vote"]

_MAX_RETRIES: Final = 5
_BACKOFF_SLOTS: Final = 4
_MS: Final = 1_000_000
# Part of the timeout is kept in reserve, so that a retry does not time out on healthy servers.
_TIMEOUT_MARGIN_NS: Final = 20 * _MS


def is_split_vote(votes: Votes, quorum: int) -> bool:
    """Return whether an attempt won some servers but missed the quorum because other servers refused it."""
    return 0 < votes.yes < quorum and (votes.verdict == REFUSED or votes.yes + votes.no >= quorum)


def retry_split_vote(
    engine: Sender,
    spec: LockSpec,
    votes: Votes,
    attempt: Callable[[LockSpec], Operation[Votes | None]],
    token: bytes | None,
) -> Operation[bool]:
    """Retry while the vote is split, within the node timeout of the attempt that produced ``votes``.

    ``attempt`` makes a retry and returns its votes. ``token`` is the caller's own token, if it has one.

    Returns:
        Whether a retry has acquired the lock.
    """
    started_ns = votes.started_ns
    round_trip_ns = votes.ended_ns - started_ns

    def time_to_spare_ns() -> int:
        return (
            started_ns
            + max_timeout_ns(spec.node_timeout_ns)
            - _TIMEOUT_MARGIN_NS
            - round_trip_ns * 5 // 4
            - now_ns()
        )

    def spec_with_time_left() -> LockSpec:
        return spec._replace(
            node_timeout_ns=remaining_timeout_ns(spec.node_timeout_ns, now_ns() - started_ns)
        )

    for retries in range(_MAX_RETRIES):
        if not is_split_vote(votes, spec.quorum) or time_to_spare_ns() < 0:
            break

        slot = int(jitter(_BACKOFF_SLOTS))
        backoff_from_ns = now_ns()
        # Check for a real holder before the first retry. Check again only if the backoff is long enough that
        # the query adds no delay.
        if retries == 0 or slot >= 2:
            if (yield from has_holder(engine, spec_with_time_left())):
                break
            # The first attempt may have included connection setup, so use the query to correct the round-trip
            # estimate.
            if retries == 0:
                round_trip_ns = min(round_trip_ns, now_ns() - backoff_from_ns)
                backoff_from_ns = now_ns()

        while token is not None and engine.pending(token) and time_to_spare_ns() > 0:
            # Wait until the failed attempt is undone. A late undo could delete the key that the retry writes.
            yield Sleep(now_ns() + _MS)
            backoff_from_ns = now_ns()

        # With a head start of over half a round trip, a caller reaches a distant server before a contender
        # that is close to that server.
        slot_ns = max(round_trip_ns * 3 // 5, _MS << retries)
        if (spare_ns := time_to_spare_ns()) <= 0:
            break
        yield Sleep(min(backoff_from_ns + slot * slot_ns, now_ns() + spare_ns))
        # Give up if the sleep overran the timeout, which happens if the process was suspended.
        if time_to_spare_ns() < -_TIMEOUT_MARGIN_NS:
            break

        votes = (yield from attempt(spec_with_time_left())) or votes
    return votes.verdict == GRANTED


def has_holder(engine: Sender, spec: LockSpec, awaits_all: bool = False) -> Operation[bool]:
    """Return whether a quorum of servers has the same token. Without ``awaits_all``, a contender's token can
    cause a false negative.
    """
    arguments = tuple(
        spec.key if argument is None else argument for argument in HOLDER_QUERIES[spec.redis_type]
    )
    votes = engine.votes(pack_command(arguments), 1)
    votes.awaits_all = awaits_all
    yield Request(votes, EXISTS, spec.key, (), spec.quorum, spec.node_timeout_ns)

    results = zip(votes.outcomes(), votes.replies(), strict=True)
    tokens = Counter(token for (vote, _), replies in results if vote == YES for token in replies if token)
    return max(tokens.values(), default=0) >= spec.quorum
