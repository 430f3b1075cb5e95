"""Sends a change of a stock so that it is made once.

A sender is a name under which one call at a time is sent. It has one receipt on the server, and its calls
have rising numbers. So the receipt answers a copy of the last call, and stops a late copy of an earlier one.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import Final, NamedTuple

from redbolt._base import process
from redbolt._base.tokens import fresh_token
from redbolt._engine import Votes
from redbolt._engine.drivers import Operation, Round, Sender
from redbolt._lock.script_calls import ScriptCall, ask
from redbolt._redis.commands import Command
from redbolt._redis.packing import pack_command
from redbolt._stock.profile import StockProfile
from redbolt._stock.requests import MOST_IN_VOTE, NUMBER_AND_ID, Request

__all__ = ["FirstCopy", "idle_senders", "numbers", "send_change"]

# A script, and not GET: a proxy may pass that to a replica.
_READ_RECEIPT: Final = b"return redis.call('get', KEYS[1])"

numbers: Final = itertools.count(10**14)
"""They have 15 digits, so that the scripts can compare them as text."""
idle_senders: Final[defaultdict[int, list[bytes]]] = defaultdict(list)
"""Those that have no call under way, by the generation of the process."""


class FirstCopy(NamedTuple):
    """A usual sale that has got no answer that it can use. Its caller keeps the sender meanwhile."""

    sender: bytes
    number: int
    votes: Votes


def send_change(
    engine: Sender,
    profile: StockProfile,
    command: Command,
    request: Request,
    id: bytes = b"",
    *,
    is_long: bool = False,
    matters: bool = True,
    usual: tuple[Command, Request] | None = None,
    first: FirstCopy | None = None,
) -> Operation[str]:
    """Send a change until the server answers, and return the answer.

    Args:
        engine, profile, command, request, id: what is sent, and by whom.
        is_long: whether to expect an answer that only the receipt has room for.
        matters: whether the caller must learn the outcome.
        usual: what the first copy is, if it may take the short way through the script.
        first: the copy that has been sent already.
    """
    process.check_process()
    idle = idle_senders[process.generation]
    if first is not None:
        sender, number = first.sender, first.number
    else:
        try:
            sender = idle.pop()
        except IndexError:
            sender = fresh_token()
        number = next(numbers)

    receipt = profile.receipts + sender
    packed = NUMBER_AND_ID % (request.head, number, len(id), id, request.tail)
    call = ScriptCall(
        command,
        receipt,
        (profile.records + id, request.key_count, packed),
        changes=matters,
        reader=lambda: pack_command((b"EVAL", _READ_RECEIPT, b"1", receipt)),
        heading=b"%d " % number,
        is_long=is_long or len(request.articles) > MOST_IN_VOTE,
    )
    try:
        votes = None if first is None else first.votes
        if usual is not None:
            command, request = usual
            packed = NUMBER_AND_ID % (request.head, number, len(id), id, request.tail)
            votes = profile.spec.confirmed(engine)
            arguments = profile.records + id, request.key_count, packed
            yield Round(votes, command, receipt, arguments, 1, profile.spec.node_timeout_ns)
        return (yield from ask(engine, profile.spec, profile.name, call, votes))
    finally:
        if first is None:
            idle.append(sender)
