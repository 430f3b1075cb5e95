"""Micro-benchmarks for encoding commands, parsing replies and counting quorum votes.

The native engine packs and parses inside a request, so these steps cannot be measured separately. Reply
parsing is therefore also measured with whole requests to a scripted server, on both engines.
"""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import redbolt
from redbolt._redis.engine import engine_for
from redbolt._redis.protocol import quorum as quorum_rules
from redbolt._redis.protocol.commands import ACQUIRE, EXISTS, IS_OWNER, RELEASE, Command
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, REFUSED, UNDECIDED, WAITING, YES
from redbolt._redis.pure.resp import PREPARED, NodeResult, Reader, decode, pack_command
from tests.support.resp import NIL, OK, error, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import handshake

KEY, TOKEN, LEASE_MS = b"bench:micro", b"0" * 32, b"10000"
LONG_VALUE = b"x" * 60_000
SECOND_NS = 1_000_000_000

COMMANDS = {
    "take": (ACQUIRE, 0, (KEY, TOKEN, LEASE_MS)),
    "drop, DELIFEQ": (RELEASE, 0, (KEY, TOKEN)),
    "drop, EVALSHA": (RELEASE, RELEASE.plain_variant_count, (KEY, TOKEN)),
    "drop, EVAL": (RELEASE, len(RELEASE.variants) - 1, (KEY, TOKEN)),
}

REPLIES: dict[str, tuple[Command, bytes, int]] = {
    "take, granted": (ACQUIRE, OK, YES),
    "take, refused": (ACQUIRE, NIL, NO),
    "drop, gone": (RELEASE, reply(1), YES),
    "exists, yes": (EXISTS, reply(1), YES),
    "exists, an error": (EXISTS, error("LOADING server is loading the dataset in memory"), FAULT),
    "owned, a token": (IS_OWNER, reply(TOKEN), YES),
    "owned, 60 kB": (IS_OWNER, reply(LONG_VALUE), NO),
}
READS = {name: case for name, case in REPLIES.items() if not case[0].writes}
VERDICT_OF = {YES: GRANTED, NO: REFUSED, FAULT: UNDECIDED}


@pytest.mark.benchmark(group="pack a command, pure engine")
@pytest.mark.parametrize(("command", "variant", "arguments"), COMMANDS.values(), ids=COMMANDS)
def test_speed_of_encoding_a_command_from_a_template(
    benchmark: Any, command: Command, variant: int, arguments: Sequence[bytes]
) -> None:
    packer = PREPARED[command.index].packers[variant]
    packed = benchmark(packer, arguments)
    parts = (arguments[part] if isinstance(part, int) else part for part in command.variants[variant])
    assert packed == pack_command(list(parts))


@pytest.mark.benchmark(group="pack a command, word by word")
def test_speed_of_encoding_a_command_without_a_template(benchmark: Any) -> None:
    """Measure command encoding without precomputed templates, for comparison with the benchmark above."""
    packed = benchmark(pack_command, [b"SET", KEY, TOKEN, b"NX", b"PX", LEASE_MS])
    assert packed == PREPARED[ACQUIRE.index].packers[0]((KEY, TOKEN, LEASE_MS))


@pytest.mark.benchmark(group="read a reply and find its vote, pure engine")
@pytest.mark.parametrize(("command", "data", "vote"), REPLIES.values(), ids=REPLIES)
def test_speed_of_parsing_a_reply_into_a_vote(
    benchmark: Any, command: Command, data: bytes, vote: int
) -> None:
    reader, plan = Reader(), PREPARED[command.index]

    def read() -> NodeResult | None:
        [found] = reader.feed(data)
        return plan.results.get(found) or decode(plan.decoder, found, TOKEN)

    answer = benchmark(read)
    assert answer is not None
    assert answer[0] == vote


@pytest.mark.benchmark(group="read a reply in a whole round with a scripted node")
@pytest.mark.parametrize(("command", "data", "vote"), READS.values(), ids=READS)
def test_speed_of_a_request_to_a_scripted_node(
    benchmark: Any, engine_kind: str, command: Command, data: bytes, vote: int
) -> None:
    args = (TOKEN, b"%d" % len(TOKEN)) if command is IS_OWNER else ()
    with ScriptedNode(background=handshake, answer=lambda argv: data) as node:
        engine = engine_for((redbolt.Node.from_url(node.url),), engine_kind)

        def send_request() -> int:
            votes = engine.votes()
            engine.request(votes, command, KEY, args, 1, SECOND_NS)
            return votes.verdict

        assert benchmark(send_request) == VERDICT_OF[vote]
        redbolt.close()


def _verdict_functions() -> dict[str, Callable[[int, int, int, int, int], int]]:
    core: Any = importlib.import_module("redbolt._core")
    return {"native": core.verdict, "pure": quorum_rules.verdict}


@pytest.mark.benchmark(group="decide all 56 counts of five nodes")
def test_speed_of_computing_quorum_verdicts(benchmark: Any, engine_kind: str) -> None:
    verdict = _verdict_functions()[engine_kind]
    cases = [
        (yes, no, still_open)
        for yes, no, still_open in itertools.product(range(6), repeat=3)
        if yes + no + still_open <= 5
    ]

    def count() -> list[int]:
        return [verdict(yes, no, still_open, 5, 3) for yes, no, still_open in cases]

    found = benchmark(count)
    assert len(found) == 56
    assert {*found} == {WAITING, UNDECIDED, GRANTED, REFUSED}
