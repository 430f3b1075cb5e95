"""After a successful extension, restores the token on servers that lost it, for example in a restart.

Otherwise the lock may be left on a bare quorum, and the next server restart would allow a second holder. The
engines do the same after a renewal; see rule 12 of `redbolt._redis.engine.contract`.

The token is written only to servers that reported it missing, because a write that gets no reply is rolled
back, which could delete a valid key. A token is restored at most once a second, so that a forced unlock can
delete the keys faster than the holder restores them.
"""

from __future__ import annotations

from collections.abc import Callable

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.profile.layout import CommandCall
from redbolt._redis.engine import Settings, Votes
from redbolt._redis.engine.drivers import Attempt, LockSpec, Operation, Request, Sender
from redbolt._redis.protocol.commands import Command
from redbolt._redis.protocol.quorum import NO, OPEN
from redbolt._redis.protocol.timeouts import max_timeout_ns, remaining_timeout_ns

__all__ = ["restore", "restore_lease"]


def restore_lease(
    lock: RedisLock, engine: Sender, lease: Lease, votes: Votes, length_ms: int
) -> Operation[None]:
    """Call `restore` for a lease. The restore and the release use the same engine, so they stay in order."""
    layout = lock._lock_layout
    if layout.restore is None or votes.yes == len(engine.nodes):
        return

    written = 0

    def may_write(node: int) -> bool:
        nonlocal written
        written |= node
        lease._touch(node)
        return lease._is_claimed()

    spec = lock._lock_spec._replace(lease_ms=length_ms)
    try:
        yield from restore(engine, spec, votes, layout.restore, layout.is_owner(lease), may_write)
    finally:
        # If another thread or task released the lease in the meantime, delete the restored keys again.
        # Leave the other keys to the release, which reports a loss if it finds none.
        if written and not lease._is_claimed() and not lease._inherited:
            spec.undo(engine, lease.value, written)


def restore(
    engine: Sender,
    spec: LockSpec,
    votes: Votes,
    command: Command,
    is_owner: CommandCall,
    may_write: Callable[[int], bool] = bool,
) -> Operation[int]:
    """Write the token with ``command`` to each server that lacks it, and return a bitmask of the servers that
    confirmed. ``spec`` and ``votes`` come from the extension, and ``is_owner`` is the query that checks for
    the token. ``may_write`` is called with the server's bitmask before each write, and returns whether to
    proceed.
    """
    query, arguments = is_owner
    token = arguments[0]
    # Wait for at most a third of the lease. Use a fixed timeout, because the adaptive timeout is tuned to the
    # nearest servers.
    max_wait_ns = min(max_timeout_ns(spec.node_timeout_ns), max(1, spec.lease_ms // 3) * 1_000_000)
    started_ns = votes.started_ns
    if not votes.awaits_all and any(vote == OPEN for vote, _ in votes.outcomes()):
        votes = engine.votes()
        votes.awaits_all = True
        timeout_ns = remaining_timeout_ns(max_wait_ns, now_ns() - started_ns)
        yield Request(votes, query, spec.key, arguments, spec.quorum, timeout_ns)

    restored = 0
    for index, (vote, _) in enumerate(votes.outcomes() if votes.yes >= spec.quorum else ()):
        node = 1 << index
        if vote != NO or not may_write(node):
            continue

        if (spent_ns := now_ns() - started_ns) < max_wait_ns:
            written = engine.votes()
            settings = Settings(spec.lease_ms, 1, 0, remaining_timeout_ns(max_wait_ns, spent_ns), command)
            if (yield Attempt(written, (spec.key, token, settings, ()), node)):
                restored |= node
            if written.yes or written.no or engine.unavailable() & node or not may_write(node):
                continue

        # Fall back to a write that does not wait for a reply. This also works for a server within its
        # restart_grace period, where the attempt above is undone.
        engine.post(command, spec.key, (token, b"%d" % spec.lease_ms), node)
    return restored
