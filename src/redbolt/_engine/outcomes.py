"""What the votes of nodes come to: as an error, and as one result of two requests."""

from __future__ import annotations

import re
from collections.abc import Generator
from typing import Any, Final, NamedTuple

from redbolt._engine.contract import Votes
from redbolt._engine.drivers import LockSpec, Round, Sender, Step
from redbolt._redis.commands import TYPE
from redbolt._redis.quorum import FAULT, GRANTED, UNDECIDED, YES
from redbolt._redis.server_errors import REDIRECTION
from redbolt.errors import NodesUnavailable, SetupError, is_setup_fault, quoted

__all__ = ["CombinedVotes", "causes", "combined", "foreign_type", "other_kind", "unavailable_error"]


def causes(engine: Sender, votes: Votes) -> dict[str, str]:
    """Why nodes could not vote, by their address."""
    outcomes = zip(engine.nodes, votes.outcomes(), strict=True)
    return {node.address: node.scrubbed(text) for node, (vote, text) in outcomes if vote == FAULT}


def unavailable_error(
    engine: Sender, votes: Votes | None, spec: LockSpec, what: str
) -> NodesUnavailable | SetupError:
    """The error for a request that found no quorum; without votes, for one that could not be sent."""
    what = f"{what} {quoted(spec.key)}"
    if votes is None:
        return spec.errors.NodesUnavailable(
            f"{what}: an earlier write of this token was not answered yet", spec.key
        )
    faults = causes(engine, votes)
    total = len(engine.nodes)
    lasting = sum(map(is_setup_fault, faults.values()))
    if lasting > total - spec.quorum and not _is_passed_on(engine, faults):
        return spec.errors.SetupError(f"{what}: the servers are not set up for it", spec.key, faults)
    taken = f", {votes.no} of them that it is taken" if votes.no else ""
    reached = f"{votes.yes + votes.no} of {total} nodes answered{taken}; it needs {spec.quorum}"
    return spec.errors.NodesUnavailable(f"{what}: {reached}", spec.key, faults)


def _is_passed_on(engine: Sender, faults: dict[str, str]) -> bool:
    """Whether a cluster only names the server that has the slot now."""
    [node, *others] = engine.nodes
    in_cluster = not others and node.discovery is not None and node.discovery.is_cluster
    return in_cluster and any(re.search(REDIRECTION, text) for text in faults.values())


class CombinedVotes(NamedTuple):
    """The votes of a first node and those of the others, as one result."""

    verdict: int
    yes: int
    no: int
    deleted: int
    token: bytes
    started_ns: int
    ended_ns: int
    valid_until_ns: int
    maybe_written: int
    by_node: list[tuple[int, str]]
    replies_by_node: list[list[bytes | int | str | None]]

    def replies(self) -> list[list[bytes | int | str | None]]:
        """Per node, the replies to further commands."""
        return self.replies_by_node

    def outcomes(self) -> list[tuple[int, str]]:
        """Per node, what it said."""
        return self.by_node


def combined(first: Votes, others: Votes) -> CombinedVotes:
    """A granted try on one node, and the try on all others that followed it."""
    pairs = zip(first.outcomes(), others.outcomes(), strict=True)
    by_node = [mine if mine[0] else other for mine, other in pairs]
    verdict = others.verdict
    if verdict == GRANTED and others.ended_ns >= first.valid_until_ns:
        verdict = UNDECIDED
    replies = zip(first.replies(), others.replies(), strict=True)
    return CombinedVotes(
        verdict=verdict,
        yes=first.yes + others.yes,
        no=others.no,
        deleted=0,
        token=first.token,
        started_ns=first.started_ns,
        ended_ns=others.ended_ns,
        valid_until_ns=min(first.valid_until_ns, others.valid_until_ns),
        maybe_written=first.maybe_written | others.maybe_written,
        by_node=by_node,
        replies_by_node=[mine or other for mine, other in replies],
    )


# ---- keys that are not locks of this kind ----

_KINDS: Final = {
    "hash": "a ReentrantLock, or Redisson's, has this name",
    "string": "a Lock or RedLock, or that of another library, has this name",
}


def other_kind(found: str) -> str:
    """What else has the name of a lock, by the type of its key."""
    kind = _KINDS.get(found)
    return f"its key holds a {found}" + (", which no lock put there" if kind is None else f": {kind}")


def foreign_type(engine: Sender, spec: LockSpec) -> Generator[Step, Any, str]:
    """Ask for the type of the key. Returns its name if it is not this lock's type, else an empty string."""
    votes = engine.votes()
    yield Round(votes, TYPE, spec.key, (), spec.quorum, spec.node_timeout_ns)
    types = {text for vote, text in votes.outcomes() if vote == YES}
    return ", ".join(sorted(types - {spec.redis_type, "none", ""}))
