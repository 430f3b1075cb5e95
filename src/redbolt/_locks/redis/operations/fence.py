"""Fencing tokens: each holder of a lock gets a higher number than all previous holders.

Each server has a counter, which every acquire attempt increments. A lost or refused attempt leaves a harmless
gap. With several servers, the highest number in the quorum is used, and is written back to a quorum before
the lock counts as acquired. Any two quorums share a server, so the next holder gets a higher number.

Each attempt first raises the counter to the server's Unix time in microseconds. Attempts are too slow for the
counter to outrun the clock, so the numbers keep increasing even if a counter is lost or stale, as after a
failover or a restart from a snapshot. Lua numbers are exact up to 2^53, which is enough until the year 2255.

Only raising the counter to the server's time needs a script. If a server rejects the script, the plain
commands that follow still increment the counter, and a new counter starts at the client's time.
"""

from __future__ import annotations

import time
from typing import Final, cast

from redbolt._base.log import warn_once
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import FENCE_COMMAND_COUNT, LockSpec, Operation, Request, Sender
from redbolt._redis.engine.outcomes import unavailable_error
from redbolt._redis.engine.redirected_commands import retry_while_redirected
from redbolt._redis.protocol.command_definition import script
from redbolt._redis.protocol.commands import RAISE_FENCE, Command
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED, UNDECIDED, YES
from redbolt.errors import quoted

__all__ = ["fencing_number_of", "increment_fence_again", "pack_fence_increment", "store_fence_on_quorum"]

# The minimum initial value of a counter. It ensures 16 digits even if the client's clock is not set.
_MIN_COUNTER: Final = 10**15
_COUNTER_TTL_MS: Final = b"%d" % (30 * 86_400_000)  # a counter's TTL, reset on each use
# Use EVAL, because a command that is pipelined with an attempt cannot be retried after NOSCRIPT.
_ADVANCE_SCRIPT: Final = cast("bytes", script("advance_fence")[-1][1])
_KEY_PLACEHOLDER: Final = b"<key>"
_TIME_PLACEHOLDER: Final = b"<time>"


def _build_template(last_command: tuple[bytes, ...]) -> bytes:
    """Return the encoded commands for `pack_fence_increment` as a template, with ``%b`` placeholders for the
    key and the time.
    """
    packed = pack_command(
        (b"EVAL", _ADVANCE_SCRIPT, b"1", _KEY_PLACEHOLDER),
        (b"SET", _KEY_PLACEHOLDER, _TIME_PLACEHOLDER, b"NX"),
        (b"INCR", _KEY_PLACEHOLDER),
        last_command,
    )
    packed = packed.replace(b"%", b"%%")
    for placeholder in (_KEY_PLACEHOLDER, _TIME_PLACEHOLDER):
        packed = packed.replace(b"$%d\r\n%b\r\n" % (len(placeholder), placeholder), b"%b")
    return packed


# Encode the commands once. Encoding them on each call would account for a sixth of the instructions in the
# "Lock, fence" benchmark.
_EXPIRING_TEMPLATE: Final = _build_template((b"PEXPIRE", _KEY_PLACEHOLDER, _COUNTER_TTL_MS))
_PERSISTENT_TEMPLATE: Final = _build_template((b"PERSIST", _KEY_PLACEHOLDER))


def pack_fence_increment(key: bytes, is_persistent: bool) -> bytes:
    """Encode the pipelined commands that increment a fencing counter; `FENCE_COMMAND_COUNT` is their number.
    The first reply is 1 if the server's time was used. The third reply is the new value.

    Args:
        key: the counter's key.
        is_persistent: whether the counter never expires, as in Redisson.
    """
    now_us = time.time_ns() // 1_000
    digits = b"%d" % (now_us if now_us > _MIN_COUNTER else _MIN_COUNTER)
    start = b"$%d\r\n%b\r\n" % (len(digits), digits)
    counter = b"$%d\r\n%b\r\n" % (len(key), key)
    return (_PERSISTENT_TEMPLATE if is_persistent else _EXPIRING_TEMPLATE) % (
        counter,
        counter,
        start,
        counter,
        counter,
    )


def fencing_number_of(votes: Votes, quorum: int) -> tuple[int, bool]:
    """Return the fencing token of a granted attempt, and whether a quorum has it. The number is 0 if no
    server has incremented its counter.
    """
    by_node = votes.replies()
    first = by_node[0]
    uses_fast_path = len(by_node) == votes.yes == 1 and len(first) >= FENCE_COMMAND_COUNT and first[0] == 1
    # Fast path for a single server; see the "Lock, fence" instruction-count benchmark.
    if uses_fast_path and isinstance(number := first[2], int):
        return number, True

    numbers = []
    for (vote, _), replies in zip(votes.outcomes(), by_node, strict=True):
        if vote == YES and len(replies) >= FENCE_COMMAND_COUNT and isinstance(replies[2], int):
            numbers.append(replies[2])
            if replies[0] != 1:
                warn_once(
                    "a server refuses TIME in a script, so fencing tokens can go backwards after a failover"
                    " or a restart from a snapshot. Allow the TIME and EVAL commands in the user's ACL"
                )

    highest = max(numbers, default=0)
    return highest, numbers.count(highest) >= quorum


def increment_fence_again(
    engine: Sender, spec: LockSpec, lease: Lease, is_owner: tuple[Command, tuple[bytes, ...]]
) -> Operation[None]:
    """Get a fencing token for a cluster lease whose counter and lock key were on different servers during
    the acquire. A lease that expired in the meantime gets no number.

    Raises:
        LockLost, NodesUnavailable, SetupError: the server does not confirm the lock.
    """

    def new_votes() -> Votes:
        votes = spec.votes(engine)
        votes.await_replicas(True)  # the pipelined commands write the counter
        return votes

    votes = yield from retry_while_redirected(engine, spec, is_owner, new_votes)
    if not lease.held:  # the lease has ended, so a later holder may already have a lower fence
        return
    if votes.verdict == UNDECIDED:
        raise unavailable_error(engine, votes, spec, "cannot get a fencing token for")
    if votes.verdict != GRANTED:
        message = explain_loss(lease, f"lock {quoted(spec.key)} was lost before it got a fencing token")
        raise spec.errors.LockLost(message, spec.key)

    lease._note_fence(*fencing_number_of(votes, 1))


def store_fence_on_quorum(engine: Sender, spec: LockSpec, number: int) -> Operation[None]:
    """Write a fencing token back to the nodes, so that the counters of a quorum are at least that high.

    Raises:
        NodesUnavailable, SetupError: no quorum confirmed the write.
    """
    if not number:
        raise spec.errors.SetupError(
            f"cannot store the fencing token of {quoted(spec.key)}: the servers refuse to increment"
            f" {quoted(spec.fence)}. Allow INCR in the user's ACL, or delete that key if it is not a number",
            spec.key,
        )

    votes = engine.votes()
    arguments = b"%d" % number, _COUNTER_TTL_MS
    yield Request(votes, RAISE_FENCE, spec.fence, arguments, spec.quorum, spec.node_timeout_ns)
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, spec, "cannot store the fencing token of")
