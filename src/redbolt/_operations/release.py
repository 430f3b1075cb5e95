"""Repeats a release until a quorum of nodes has confirmed that the token is gone, or the node timeout is
over.
"""

from __future__ import annotations

from collections.abc import Generator

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Round, Sender, Sleep, Step
from redbolt._engine.outcomes import causes
from redbolt._redis.commands import RELEASE, UNDO_HAND_OFF, Command
from redbolt._redis.quorum import GRANTED
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt.errors import LockLost, ReleaseUnconfirmed
from redbolt.lease import Lease

__all__ = ["after_hang_up", "conclude", "release"]

_BEHIND = "queued behind"  # the engine's cause for a node whose reply another thread will read
_CLOSED = "the server closed the connection"
_PAUSE_NS = 1_000_000


def conclude(lease: Lease, votes: Votes, first: bool) -> None:
    """Evaluate a confirmed release: a quorum does not have the token.

    Args:
        lease: the lease that ends.
        votes: the votes of the delete.
        first: whether this is the first release of the lease. An earlier one may have deleted the token.

    Raises:
        LockLost: there was nothing to delete, so the lease had ended before.
    """
    was_valid = votes.started_ns < lease.valid_until_ns
    lease.end()
    if votes.deleted or (was_valid and not first):
        return
    raise LockLost(
        f"lock {lease.key!r} was lost before it was released: its token is gone from the servers", lease.key
    )


def after_hang_up(
    call: tuple[Command, tuple[bytes, ...]], votes: Votes
) -> tuple[Command, tuple[bytes, ...]] | None:
    """The same delete as a script, if a node has closed the connection on a release. Proxies do that on a
    native variant that they do not know.
    """
    if call[0] is RELEASE and any(text == _CLOSED for _, text in votes.outcomes()):
        return UNDO_HAND_OFF, call[1] * 2
    return None


def release(
    engine: Sender,
    target: LockSpec,
    drop: tuple[Command, tuple[bytes, ...]],
    maybe_written: int,
    votes: Votes,
    started_ns: int,
) -> Generator[Step, None, Votes]:
    """Continue after a delete that no quorum confirmed.

    Only nodes whose reply another thread will read are asked again at once: that reply arrives in a moment.
    So are proxies, see `after_hang_up`. All other nodes have had their full time.

    Returns:
        The votes of the confirmed delete.

    Raises:
        ReleaseUnconfirmed: the node timeout is over.
    """
    while True:
        reasons = causes(engine, votes)
        again = any(text.startswith(_BEHIND) for text in reasons.values())
        if scripted := after_hang_up(drop, votes):
            again, drop = True, scripted
        spent_ns = now_ns() - started_ns
        left_ns = longest_ns(target.node_timeout_ns) - spent_ns
        if not again or left_ns <= 0:
            done = f"{votes.yes} of {len(engine.nodes)} nodes confirmed it, {target.quorum} are needed"
            raise ReleaseUnconfirmed(
                f"the release of lock {target.key!r} could not be confirmed ({done}); it can be tried again,"
                " and the key ends by itself with its lease",
                target.key,
                reasons,
            )
        yield Sleep(now_ns() + min(_PAUSE_NS, left_ns))
        votes = engine.votes()
        command, args = drop
        timeout_ns = shortened_ns(target.node_timeout_ns, spent_ns)
        yield Round(votes, command, target.key, args, target.quorum, timeout_ns, maybe_written)
        if votes.verdict == GRANTED:
            return votes
