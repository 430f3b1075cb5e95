"""After a successful extension, restores the token on servers that lost it, for example in a restart.

Otherwise the lock has no server to spare, and the next restart allows a second holder. The engines do the
same after a renewal; see rule 12 of `redbolt._engine.contract`.
"""

from __future__ import annotations

from collections.abc import Callable

from redbolt._base.clock import now_ns
from redbolt._engine import Settings, Votes
from redbolt._engine.drivers import Attempt, LockSpec, Operation, Sender
from redbolt._operations.lock_object import RedisLock
from redbolt._profile.layout import CommandCall
from redbolt._redis.commands import Command
from redbolt._redis.quorum import NO, OPEN, YES
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt.lease import Lease

__all__ = ["restore", "restore_lease"]


def restore_lease(
    lock: RedisLock, engine: Sender, lease: Lease, votes: Votes, length_ms: int
) -> Operation[None]:
    """Call `restore` for a lease. The restore and the release use the same engine, so they stay in order."""
    layout = lock._lock_layout
    if layout.restore is None or votes.yes == len(engine.nodes):
        return

    def may_write(node: int) -> bool:
        lease.touch(node)
        return lease.is_claimed()

    spec = lock._lock_spec._replace(lease_ms=length_ms)
    try:
        yield from restore(engine, spec, votes, layout.restore, layout.extend(lease, length_ms), may_write)
    finally:
        # Another thread or task released the lease in the meantime.
        if not lease.is_claimed() and not lease.inherited:
            spec.undo(engine, lease.value, lease.maybe_written)


def restore(
    engine: Sender,
    spec: LockSpec,
    votes: Votes,
    command: Command,
    extension: CommandCall,
    may_write: Callable[[int], bool] = bool,
) -> Operation[int]:
    """Write the token to each available server that has not confirmed the extension.

    The caller waits only for servers that lack the token or need a new connection, and only within the node
    timeout of the extension. A server that is merely slower than the quorum gets the write in the background.

    Args:
        engine: sends the commands.
        spec: the lock, with the TTL of the extension.
        votes: the result of the extension.
        command: sets the key unless it exists.
        extension: the command of the extension, with its arguments.
        may_write: called with the server's bit before each write; returns whether to proceed.

    Returns:
        A bitmask of the servers on which the token is known to be restored.
    """
    extend, arguments = extension
    token = arguments[0]
    # The wait must not use up a short lease.
    excess_ns = max(0, longest_ns(spec.node_timeout_ns) - spec.lease_ms * 1_000_000 // 3)
    unavailable = engine.unavailable()
    restored = 0

    for index, (vote, _) in enumerate(votes.outcomes()):
        node = 1 << index
        if vote == YES or unavailable & node or not may_write(node):
            continue

        is_only_slow = vote == OPEN and votes.maybe_written & node
        spent_ns = now_ns() - votes.started_ns + excess_ns
        if not is_only_slow and spent_ns < longest_ns(spec.node_timeout_ns):
            written = engine.votes()
            # Use a fixed timeout, because the adaptive timeout reflects the latency of the nearer servers.
            timeout_ns = longest_ns(shortened_ns(spec.node_timeout_ns, spent_ns))
            settings = Settings(spec.lease_ms, 1, 0, timeout_ns, command)
            if (yield Attempt(written, (spec.key, token, settings, ()), node)):
                restored |= node
            # The node has the key, but missed the extension.
            elif written.no and vote != NO and may_write(node):
                engine.post(extend, spec.key, arguments, node)
            if written.yes or written.no or engine.unavailable() & node or not may_write(node):
                continue

        # This write also covers a server within its restart_grace, where the attempt above is undone.
        engine.post(command, spec.key, (token, b"%d" % spec.lease_ms), node)
    return restored
