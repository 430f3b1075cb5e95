"""Loop connections: the requests of all tasks of an event loop share one connection to each node."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import ANY

import pytest

from redbolt._engine import MAX_KEY, Engine, Votes
from redbolt._redis.commands import (
    ACQUIRE,
    ACQUIRE_FOREVER,
    DELETE_LATCH,
    EXISTS,
    EXTEND,
    HAND_OFF,
    IS_OWNER,
    REENTRANT_ACQUIRE,
    REENTRANT_IS_OWNER,
    REENTRANT_RELEASE,
    REENTRANT_SET_COUNT,
    REENTRANT_UNDO,
    RELEASE,
    TTL,
    TYPE,
    Command,
)
from redbolt._redis.quorum import FAULT, GRANTED, NO, OPEN, REFUSED, UNDECIDED, YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import (
    Asked,
    Asker,
    gone,
    leave_open,
    names,
    on_linux,
    on_loop,
    packets,
    run,
    soon,
    thread_try,
    turns,
)
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said
from tests.support.resp import NIL, OK, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    Argv,
    Step,
    bytewise,
    expect,
    ignore_rest,
    send,
    serve,
    split,
    tell,
    unknown_command,
    wait,
)

SHORT = 0.25  # seconds: the node timeout where some node does not reply; the others reply within it
SILENT = None
OOM = error("OOM no room")
WRONG = error("WRONGTYPE Operation against a key holding the wrong kind of value")
LOADING = error("LOADING server is loading")


def urls(nodes: Any) -> list[str]:
    return [node.url for node in nodes]


def is_delete(argv: Argv, key: bytes = KEY, token: bytes = TOKEN) -> bool:
    """Whether this is a complete, token-checked delete that needs no fallback."""
    return argv[0] == b"EVAL" and b"get" in argv[1] and argv[2:] == (b"1", key, token)


def nodes_saying(stack: ExitStack, replies: list[bytes | None]) -> list[ScriptedNode]:
    return [stack.enter_context(ScriptedNode(answer=by_name(SET=reply, EVAL=b":1\r\n"))) for reply in replies]


def retire(asker: Asker) -> None:
    """Close all connections, so that the scripts of the nodes end."""
    asker.close()
    asker.engine.close()


# ---- the result of a request ----


@pytest.mark.parametrize("count", [1, 3, 5])
@on_loop
async def test_a_lock_is_acquired_refused_to_another_token_and_released(
    engine_of, valkeys, count: int, loop_kind: str
) -> None:
    servers = list(valkeys)[:count]
    asker = Asker(engine_of(*urls(servers)))
    votes = await asker.attempt(token=None, quorum=count)
    assert (votes.verdict, votes.yes, said(votes)) == (GRANTED, count, [YES] * count)
    assert len(votes.token) == 32
    assert votes.valid_until_ns == votes.started_ns + 10_000_000_000 - 102_000_000
    assert votes.started_ns < votes.ended_ns < votes.valid_until_ns
    assert votes.maybe_written == (1 << count) - 1
    for server in servers:
        assert raw(server, "GET", KEY) == votes.token
        assert 9_000 < raw(server, "PTTL", KEY) <= 10_000
    refused = await asker.attempt(token=b"another", quorum=count)
    assert (refused.verdict, refused.yes) == (REFUSED, 0)
    dropped = await asker.ask(RELEASE, votes.token, quorum=count)
    assert (dropped.verdict, dropped.yes, dropped.deleted) == (GRANTED, count, count)
    assert [raw(server, "DBSIZE") for server in servers] == [0] * count
    again = await asker.ask(RELEASE, votes.token, quorum=count)
    assert (again.verdict, again.deleted) == (GRANTED, 0)


SITUATIONS: dict[str, tuple[list[bytes | None], dict[str, Any]]] = {
    # each node's reply to a SET, and the arguments of the attempt
    "one yes": ([OK], {}),
    "one no": ([NIL], {}),
    "one fault": ([OOM], {}),
    "another type": ([WRONG], {}),
    "loading": ([LOADING], {}),
    "silent": ([SILENT], {"limit": SHORT}),
    "a quorum that no nodes make": ([OK], {"quorum": 2}),
    "all of three": ([OK] * 3, {"quorum": 3}),
    "one of three": ([NIL, NIL, OK], {"quorum": 1}),
    "none of three": ([NIL] * 3, {"quorum": 1}),
    "split": ([OK, NIL, OOM], {}),
    "two of three": ([OK, SILENT, OK], {"quorum": 3, "limit": SHORT}),
    "a majority of five": ([OK, OK, NIL, NIL, OK], {}),
    "a majority of five says no": ([OK, OK, NIL, NIL, NIL], {"quorum": 3}),
    "nobody can say": ([OOM, OOM, OK, OK, SILENT], {"limit": SHORT}),
    "some are asked": ([OK, NIL, OK, NIL, OOM], {"nodes": 0b00101, "quorum": 2}),
    "one is asked": ([OK, NIL, OK, NIL, OOM], {"nodes": 0b01000, "quorum": 1}),
    "those asked are too few": ([OK, OK, OK], {"nodes": 0b011, "quorum": 3}),
    "nobody is asked": ([OK], {"nodes": 0, "quorum": 1}),
    "too late": ([OK], {"lease": 0.001}),
    "without an end": ([OK], {"lease": 0.0, "command": ACQUIRE_FOREVER}),
}


def facts(votes: Votes, decided: bool) -> dict[str, object]:
    """The fields of a result that do not depend on which node replied first."""
    known: dict[str, object] = {"verdict": votes.verdict, "token": votes.token, "deleted": votes.deleted}
    if not decided:
        known |= {
            "yes": votes.yes,
            "no": votes.no,
            "maybe_written": votes.maybe_written,
            "outcomes": votes.outcomes(),
        }
    life_ns = votes.valid_until_ns - votes.started_ns
    return known | {"validity": life_ns if life_ns < 1 << 60 else "no end"}


@pytest.mark.parametrize("situation", SITUATIONS)
@on_loop
async def test_its_votes_are_those_of_a_thread(engine_of, situation: str) -> None:
    """A loop gets the same result as a thread. If a quorum decides early, other nodes may have replied."""
    replies, arguments = SITUATIONS[situation]
    decided = situation in ("one of three", "a majority of five", "a majority of five says no")
    with ExitStack() as stack:
        engine = engine_of(*urls(nodes_saying(stack, replies)))
        by_thread = facts(await asyncio.to_thread(thread_try, engine, **arguments), decided)
        engine = engine_of(*urls(nodes_saying(stack, replies)))
        asker = Asker(engine)
        votes = await asker.attempt(**arguments)
        by_line = facts(votes, decided)
        assert by_line == by_thread
        assert votes.started_ns <= votes.ended_ns


OWNER, CHANNEL, SECONDS = b"uuid:1", b"channel", b"5000"
COURSE: list[tuple[Command, bytes, tuple[bytes, ...]]] = [
    (TTL, b"plain", ()),
    (ACQUIRE, b"plain", (TOKEN,)),
    (ACQUIRE, b"plain", (b"another",)),
    (IS_OWNER, b"plain", (TOKEN, b"5")),
    (EXISTS, b"plain", ()),
    (TYPE, b"plain", ()),
    (TTL, b"plain", ()),
    (EXTEND, b"plain", (TOKEN, SECONDS)),
    (EXTEND, b"plain", (b"another", SECONDS)),
    (REENTRANT_ACQUIRE, b"plain", (OWNER, CHANNEL)),
    (RELEASE, b"plain", (b"another",)),
    (RELEASE, b"plain", (TOKEN,)),
    (EXTEND, b"plain", (TOKEN, SECONDS)),
    (REENTRANT_ACQUIRE, b"hash", (OWNER, CHANNEL)),
    (REENTRANT_ACQUIRE, b"hash", (b"uuid:2", CHANNEL)),
    (REENTRANT_IS_OWNER, b"hash", (OWNER,)),
    (TYPE, b"hash", ()),
    (REENTRANT_SET_COUNT, b"hash", (OWNER, SECONDS, b"2")),
    (RELEASE, b"hash", (TOKEN,)),
    (REENTRANT_UNDO, b"hash", (b"uuid:2", CHANNEL)),
    (REENTRANT_RELEASE, b"hash", (OWNER, CHANNEL, b"redisson_unlock_latch:{hash}", SECONDS)),
    (REENTRANT_IS_OWNER, b"hash", (OWNER,)),
    (DELETE_LATCH, b"redisson_unlock_latch:{hash}", ()),
    (ACQUIRE_FOREVER, b"kept", (TOKEN,)),
    (RELEASE, b"kept", (TOKEN,)),
]


@on_loop
async def test_commands_return_the_same_results_on_a_loop_as_in_a_thread(engine_of, node: LocalNode) -> None:
    """A loop gets the same results as a thread on every kind of server, also after SCRIPT FLUSH. Commands
    that are sent all at once keep their order.
    """
    engine = engine_of(node.url)
    asker = Asker(engine)

    def begin(command: Command, key: bytes, args: tuple[bytes, ...]) -> Asked:
        if command.tries:
            lease = 0.0 if command is ACQUIRE_FOREVER else 10.0
            return asker.attempt(key, args[0], lease=lease, command=command, extra=args[1:])
        return asker.ask(command, *args, key=key)

    def by_thread(command: Command, key: bytes, args: tuple[bytes, ...]) -> Votes:
        if command.tries:
            lease = 0.0 if command is ACQUIRE_FOREVER else 10.0
            return thread_try(engine, command, key=key, token=args[0], lease=lease, extra=args[1:])
        return ask(engine, command, *args, key=key)

    def found(votes: Votes) -> tuple[object, ...]:
        return votes.verdict, votes.outcomes(), votes.deleted, votes.maybe_written

    def clean() -> None:
        raw(node, "FLUSHALL")
        raw(node, "SCRIPT", "FLUSH")

    expected = [found(await asyncio.to_thread(by_thread, *call)) for call in COURSE]
    assert sum(verdict == GRANTED for verdict, *_ in expected) > 10
    clean()
    assert [found(await begin(*call)) for call in COURSE] == expected
    clean()
    scripts = [call for call in COURSE if call[0].native == len(call[0].variants)]
    alone = [found(await begin(*call)) for call in scripts]
    clean()
    assert [found(await asked) for asked in [begin(*call) for call in scripts]] == alone


@on_loop
async def test_validity_counts_from_before_the_first_byte(engine_of, clock) -> None:
    """If no validity is left when the reply arrives, the lock is not acquired."""
    go = threading.Event()
    script = [expect("SET"), wait(go), send(OK), expect(is_delete), send(b":1\r\n"), serve(by_name(SET=OK))]
    with ScriptedNode(script) as node:
        asker = Asker(engine_of(node.url))
        asked = asker.attempt(lease=5.0, limit=20.0)
        await soon(lambda: node.received("SET"))
        clock(5.0)
        go.set()
        votes = await asked
        assert (votes.verdict, said(votes)) == (UNDECIDED, [FAULT])
        assert "no validity was left" in causes(votes)[0]
        assert votes.ended_ns >= votes.valid_until_ns == votes.started_ns + 5_000_000_000 - 52_000_000
        await soon(lambda: names(node) == ["SET", "EVAL"])
        assert (await asker.attempt(token=b"next")).verdict == GRANTED
        retire(asker)


@on_loop
async def test_a_round_waits_for_no_more_than_it_needs(engine_of) -> None:
    """A late yes of the third node is not a vote, but the node may have executed the write."""
    go = threading.Event()
    with ExitStack() as stack:
        others = nodes_saying(stack, [OK, OK])
        late = stack.enter_context(ScriptedNode([expect("SET"), wait(go), send(OK), serve(by_name(SET=NIL))]))
        asker = Asker(engine_of(*urls(others), late.url))
        votes = await asker.attempt()
        assert (votes.verdict, said(votes)) == (GRANTED, [YES, YES, OPEN])
        assert votes.maybe_written == 0b111
        await soon(lambda: late.received("SET"))
        go.set()
        again = await asker.attempt(token=b"again", quorum=1, nodes=0b100)
        assert said(again) == [OPEN, OPEN, NO]
        assert (votes.yes, votes.verdict, said(votes)) == (2, GRANTED, [YES, YES, OPEN])
        assert names(late) == ["SET", "SET"]
        assert len(late.peers) == 1
        retire(asker)


@on_loop
async def test_a_late_reply_is_not_counted_or_matched_to_another_request(engine_of) -> None:
    """The late write is undone, and the node is used again once it has replied."""
    go = threading.Event()
    script = [
        expect("SET"), expect(is_delete), wait(go), send(OK, b":1\r\n"),
        serve(by_name(SET=NIL, EXISTS=b":1\r\n")),
    ]  # fmt: skip
    with ScriptedNode(script, answer=lambda argv: None) as node:  # probes get no reply
        engine = engine_of(node.url)
        asker = Asker(engine)
        late = await asker.attempt(limit=SHORT)
        assert (late.verdict, late.yes, said(late)) == (UNDECIDED, 0, [FAULT])
        assert causes(late) == [f"no answer within {round(SHORT * SLACK * 1000)} ms"]
        await soon(lambda: names(node, 0) == ["SET", "EVAL"])
        assert engine.pending(TOKEN)
        go.set()
        await soon(lambda: not engine.pending(TOKEN))
        votes = await asker.attempt(token=b"next")
        assert (votes.verdict, said(votes)) == (REFUSED, [NO])
        assert said(await asker.ask(EXISTS)) == [YES]
        assert (late.verdict, late.yes, said(late)) == (UNDECIDED, 0, [FAULT])
        assert names(node, 0) == ["SET", "EVAL", "SET", "EXISTS"]
        retire(asker)


@on_loop
async def test_a_release_is_sent_only_to_maybe_written_nodes(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(DELIFEQ=b":1\r\n"))) for _ in range(3)]
        asker = Asker(engine_of(*urls(nodes)))
        votes = await asker.ask(RELEASE, TOKEN, quorum=3, maybe_written=0b101)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 2)
        asker.line.undo(KEY, b"other", 0b010)
        await soon(lambda: len(nodes[1].received()) == 1)
        assert [len(node.received()) for node in nodes] == [1, 1, 1]
        assert is_delete(nodes[1].received()[0].argv, token=b"other")
        votes = await asker.ask(RELEASE, TOKEN, quorum=3, maybe_written=0)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 0)


@on_loop
async def test_tokens_are_fresh_and_only_one_task_gets_the_lock(engine_of, valkey, loop_kind: str) -> None:
    asker = Asker(engine_of(valkey.url))

    async def work() -> Votes:
        return await asker.attempt(token=None)

    found = await asyncio.gather(*[work() for _ in range(100)])
    assert len({votes.token for votes in found}) == 100
    (winner,) = [votes for votes in found if votes.verdict == GRANTED]
    assert raw(valkey, "GET", KEY) == winner.token
    assert [votes.verdict for votes in found].count(REFUSED) == 99
    assert int(raw(valkey, "INFO", "clients")["connected_clients"]) <= 4


# ---- one write per iteration of the loop, and replies in order ----


@pytest.mark.slow
@on_linux
@on_loop
async def test_what_is_asked_in_one_turn_is_one_packet_for_each_node(engine_of, loop_kind: str) -> None:
    with ExitStack() as stack:
        nodes = nodes_saying(stack, [OK] * 3)
        asker = Asker(engine_of(*urls(nodes)))
        await asker.attempt(quorum=3)
        await asker.attempt(quorum=3)
        peers = [node.peers[0] for node in nodes]
        for number in range(4):
            before = [packets(peer) for peer in peers]
            flushes = asker.host.flushes
            tokens = [b"%d" % number for number in range(100)]
            await asyncio.gather(*[asker.attempt(token, token, quorum=3) for token in tokens])
            alone = number == 0  # requests came one at a time before, so the first of these is sent at once
            assert [packets(peer) for peer in peers] == [count + 1 + alone for count in before]
            assert asker.host.flushes == flushes + 1
            for node in nodes:
                assert [one.argv[2] for one in node.received()[-100:]] == tokens
        assert [len(node.peers) for node in nodes] == [1, 1, 1]


@on_linux
@on_loop
async def test_what_waits_for_a_connection_is_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        found = await asyncio.gather(*[asker.attempt(token=b"%d" % number) for number in range(50)])
        assert {votes.verdict for votes in found} == {GRANTED}
        assert [one.argv[2] for one in node.received()] == [b"%d" % number for number in range(50)]
        assert packets(node.peers[0]) == 1
        assert len(node.peers) == 1


@pytest.mark.slow
@pytest.mark.timing
@on_loop
async def test_thousands_of_tasks_may_ask_in_one_turn(engine_of, valkey) -> None:
    """A busy service may do this. No request fails because of too many unanswered commands."""
    asker = Asker(engine_of(valkey.url))
    asked = [asker.attempt(b"%d" % number, None, limit=20.0) for number in range(3200)]
    found = await asyncio.gather(*asked)
    assert {(votes.verdict, causes(votes)[0]) for votes in found} == {(GRANTED, "")}


@on_loop
async def test_each_turn_is_flushed_once_and_an_idle_one_never(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        for _ in range(5):
            before = asker.host.flushes, len(asker.host.listens)
            await asyncio.gather(asker.attempt(), asker.attempt(b"other"))
            assert (asker.host.flushes, len(asker.host.listens)) == (before[0] + 1, before[1])
        await turns(10)
        assert asker.host.flushes == before[0] + 1


@on_loop
async def test_timers_cost_little(engine_of) -> None:
    """Consecutive requests mostly have the same timeout, so not every request sets a timer."""
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        for _ in range(50):
            await asker.attempt(limit=20.0)
        assert len(asker.host.looks) < 25


@on_loop
async def test_replies_received_together_are_delivered_in_one_loop_iteration(
    engine_of, loop_kind: str
) -> None:
    count = 100
    replies = [OK if number % 3 else NIL for number in range(count)]
    script = [expect("SET"), send(OK), *[expect("SET")] * count, send(*replies), ignore_rest()]
    with ScriptedNode(script) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        loop = asyncio.get_running_loop()
        turn = 0
        told: list[int] = []

        def tick() -> None:
            nonlocal turn
            turn += 1
            if len(told) < count:
                loop.call_soon(tick)

        asked = [asker.attempt(token=b"%d" % number) for number in range(count)]
        for one in asked:
            one.future.add_done_callback(lambda _: told.append(turn))
        tick()
        found = [(await one).verdict for one in asked]
        await turns()
        assert found == [GRANTED if reply == OK else REFUSED for reply in replies]
        assert len(told) == count
        assert max(told) - min(told) <= 1  # a request that waits alone gets its result one iteration earlier
        retire(asker)


def mixed(argv: Argv) -> bytes:
    """A reply that depends on the number in the key."""
    return [OK, NIL, OOM, WRONG][int(argv[1]) % 4]


@on_loop
async def test_each_gets_its_own_reply(engine_of, loop_kind: str) -> None:
    with ScriptedNode(answer=by_name(SET=mixed)) as node:
        asker = Asker(engine_of(node.url))
        expected = {0: GRANTED, 1: REFUSED, 2: UNDECIDED, 3: UNDECIDED}

        async def work(number: int) -> None:
            await asyncio.sleep(number % 7 / 1000)
            votes = await asker.attempt(b"%d" % number, b"token %d" % number)
            assert votes.verdict == expected[number % 4]

        await asyncio.gather(*[work(number) for number in range(200)])
        assert len(node.peers) == 1


@on_loop
async def test_replies_may_be_split_anywhere(engine_of) -> None:
    blob = OK + NIL + OOM + b":1\r\n" + b"$5\r\ntoken\r\n"
    cuts: list[Step] = [split(blob, cut, pause=0.001) for cut in range(1, len(blob))]
    cuts.append(bytewise(blob, pause=0.001))
    asks = ["SET", "SET", "SET", "EXISTS", "GETRANGE"]
    script = [expect("EXISTS"), send(b":0\r\n")]
    for cut in cuts:
        script += [*map(expect, asks), cut, expect("EVAL"), send(b":0\r\n")]  # undoes the failed attempt
    with ScriptedNode([*script, ignore_rest()]) as node:
        asker = Asker(engine_of(node.url))
        await asker.ask(EXISTS)
        for _ in cuts:
            asked = [asker.attempt() for _ in range(3)] + [
                asker.ask(EXISTS),
                asker.ask(IS_OWNER, TOKEN, b"5"),
            ]
            found = [(await one).verdict for one in asked]
            assert found == [GRANTED, REFUSED, UNDECIDED, GRANTED, GRANTED]
            await asyncio.to_thread(lambda: None)
        retire(asker)


# ---- variants ----


@on_loop
async def test_a_release_tries_its_variants_in_order_and_skips_unsupported_ones_later(engine_of) -> None:
    answer = by_name(
        DELIFEQ=unknown_command, DELEX=unknown_command, EVALSHA=error("NOSCRIPT none"), EVAL=b":1\r\n"
    )
    with ScriptedNode(answer=answer) as node:
        asker = Asker(engine_of(node.url))
        votes = await asker.ask(RELEASE, TOKEN)
        assert (votes.verdict, votes.deleted) == (GRANTED, 1)
        assert names(node) == ["DELIFEQ", "DELEX", "EVALSHA", "EVAL"]
        several = await asyncio.gather(*[asker.ask(RELEASE, b"%d" % number) for number in range(3)])
        assert [votes.deleted for votes in several] == [1, 1, 1]
        assert names(node)[4:] == ["EVALSHA"] * 3 + ["EVAL"] * 3
        retire(asker)


@on_loop
async def test_a_fallback_does_not_mix_up_the_replies_of_other_commands(engine_of, valkey) -> None:
    """The next variant is sent after the commands that were sent in the meantime."""
    asker = Asker(engine_of(valkey.url))
    raw(valkey, "SET", "taken", "x")
    for _ in range(5):
        raw(valkey, "SCRIPT", "FLUSH")
        asked = [
            asker.attempt(b"hash", OWNER, command=REENTRANT_ACQUIRE, extra=(CHANNEL,)),
            asker.attempt(b"taken"),
            asker.ask(EXISTS, key=b"nothing"),
            asker.attempt(b"free"),
            asker.ask(IS_OWNER, b"x", b"1", key=b"taken"),
        ]
        found = [(await one).verdict for one in asked]
        assert found == [GRANTED, REFUSED, REFUSED, GRANTED, GRANTED]
        assert (await asker.ask(REENTRANT_UNDO, OWNER, CHANNEL, key=b"hash")).deleted == 1
        assert (await asker.ask(RELEASE, TOKEN, key=b"free")).deleted == 1


@on_loop
async def test_a_cancelled_release_still_falls_back_to_the_next_variant(engine_of) -> None:
    go, arrived = threading.Event(), threading.Event()
    script = [
        expect("DELIFEQ"), tell(arrived), wait(go), send(unknown_command((b"DELIFEQ",))),
        serve(by_name(DELEX=unknown_command, EVALSHA=error("NOSCRIPT none"), SET=OK)),
    ]  # fmt: skip
    with ScriptedNode(script) as node:
        asker = Asker(engine_of(node.url))
        asked = asker.ask(RELEASE, TOKEN)
        await soon(arrived.is_set)
        asker.cancel(asked)
        go.set()
        await soon(lambda: names(node)[-1] == "EVAL")
        assert is_delete(node.received()[-1].argv)
        assert (await asker.attempt()).verdict == GRANTED
        assert not asked.future.done()
        retire(asker)


# ---- posted commands and undos ----


@on_linux
@on_loop
async def test_a_post_goes_along_with_the_next_command_in_one_packet(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK, DEL=b":1\r\n")) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        together = 0
        for number in range(10):
            before = packets(node.peers[0])
            asker.line.post(DELETE_LATCH, b"latch %d" % number, ())
            await turns()
            assert (await asker.attempt()).verdict == GRANTED
            together += packets(node.peers[0]) == before + 1  # a slow machine may send it alone
        assert together > 0
        assert names(node) == ["SET"] + ["DEL", "SET"] * 10


@on_loop
async def test_a_post_goes_alone_when_nothing_comes(engine_of) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        asker = Asker(engine_of(node.url))
        await asker.attempt()
        started = time.monotonic()
        asker.line.post(DELETE_LATCH, b"latch", ())
        asker.line.post(DELETE_LATCH, b"other", (), 0)
        await soon(lambda: node.received("DEL"))
        assert node.received("DEL")[0].at - started > 0.03
        assert (await asker.attempt()).verdict == GRANTED
        assert names(node) == ["SET", "DEL", "SET"]


@on_loop
async def test_a_posted_write_is_executed_and_a_delete_follows_it(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.ask(EXISTS)
    asker.line.post(ACQUIRE, KEY, (TOKEN, b"10000"))
    assert engine.pending(TOKEN)
    await soon(lambda: raw(valkey, "GET", KEY) == TOKEN)
    assert (await asker.attempt(token=b"another")).verdict == REFUSED
    asker.line.post(ACQUIRE, b"other", (b"mine", b"10000"))
    assert (await asker.ask(RELEASE, b"mine", key=b"other")).deleted == 1


@pytest.mark.parametrize("where", ["here", "in another thread"])
@on_loop
async def test_an_undo_is_sent_without_waiting_for_the_loop(engine_of, valkey, where: str) -> None:
    """The loop may not run again, and a finalizer may run in any thread."""
    asker = Asker(engine_of(valkey.url))
    votes = await asker.attempt(token=None)
    if where == "here":
        asker.line.undo(KEY, votes.token)
    else:
        InBackground(lambda: asker.line.undo(KEY, votes.token)).result()
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2)  # the loop does not run meanwhile
    assert (await asker.attempt(token=b"next")).verdict == GRANTED


@on_loop
async def test_an_undo_deletes_only_its_own_token(engine_of, valkey) -> None:
    asker = Asker(engine_of(valkey.url))
    raw(valkey, "SET", KEY, "somebody else's")
    asker.line.undo(KEY, TOKEN)
    asker.line.undo(b"hash", OWNER, -1, REENTRANT_UNDO, (CHANNEL,))
    assert (await asker.attempt(token=b"next")).verdict == REFUSED
    assert raw(valkey, "GET", KEY) == b"somebody else's"


# ---- order of the writes for a token ----


@pytest.mark.parametrize("command", [RELEASE, EXTEND], ids=lambda command: command.name)
@on_loop
async def test_a_write_follows_an_unanswered_one_of_a_thread(engine_of, command: Command) -> None:
    """The write is sent on the thread's connection, and the caller does not wait for its reply."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        votes = await asker.ask(command, *((TOKEN,) if command is RELEASE else (TOKEN, b"5000")))
        assert said(votes) == [FAULT]
        assert causes(votes)[0].startswith("queued behind")
        assert votes.maybe_written == 1
        assert (await asker.attempt(token=b"another")).verdict == GRANTED
        assert engine.pending(TOKEN)
        go.set()
        await soon(lambda: len(node.received()) == 3)
        assert said(holder.result()) == [YES]
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        await soon(lambda: not engine.pending(TOKEN))
        retire(asker)


@on_loop
async def test_a_threads_release_is_queued_behind_an_unanswered_write_of_the_loop(engine_of) -> None:
    arrived, go = threading.Event(), threading.Event()
    first = [
        expect("SET"), tell(arrived), expect(is_delete), wait(go), send(OK, b":1\r\n"),
        serve(by_name(SET=NIL)),
    ]  # fmt: skip
    with ScriptedNode(first, answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        asked = asker.attempt()
        await soon(arrived.is_set)
        votes = await asyncio.to_thread(ask, engine, RELEASE, TOKEN)
        assert (said(votes), votes.deleted) == ([FAULT], 0)
        assert causes(votes)[0].startswith("queued behind")
        other = await asyncio.to_thread(thread_try, engine, token=b"another")
        assert other.verdict == GRANTED
        await soon(lambda: len(node.received()) == 3)
        go.set()
        assert (await asked).verdict == GRANTED
        await soon(lambda: not engine.pending(TOKEN))
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token == [("SET", 0), ("EVAL", 0)]
        assert (await asker.attempt(token=b"next")).verdict == REFUSED
        retire(asker)


@on_loop
async def test_a_swap_follows_what_is_unanswered_of_the_token_it_replaces(engine_of) -> None:
    """The hand-off is queued behind a thread's unanswered attempt, and the undo behind the hand-off."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(SET=OK, EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name()) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        votes = await asker.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        assert (votes.verdict, said(votes), votes.maybe_written) == (UNDECIDED, [FAULT], 1)
        assert causes(votes)[0].startswith("queued behind")
        go.set()
        holder.result()
        await soon(lambda: [one.name for one in node.received() if b"new" in one.argv] == ["EVAL", "EVAL"])
        assert {one.connection for one in node.received() if b"new" in one.argv} == {0}
        await soon(lambda: not engine.pending(b"new"))
        retire(asker)


@on_loop
async def test_what_was_replaced_is_not_extended_late(engine_of) -> None:
    """The node rejects the first variant of an extension after the hand-off. The next variant is not sent."""
    go = threading.Event()
    first = [
        expect(["SET", ANY, TOKEN, "NX", "PX", ANY]), send(OK),
        expect(["SET", ANY, TOKEN, "IFEQ", TOKEN, "PX", ANY]),
        wait(go), send(error("ERR syntax error")), serve(by_name(SET=OK, EVALSHA=b":1\r\n", EVAL=b":1\r\n")),
    ]  # fmt: skip
    with ScriptedNode(first, answer=by_name()) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        assert (await asker.attempt()).verdict == GRANTED
        extending = asker.ask(EXTEND, TOKEN, b"10000")
        await soon(lambda: len(node.received()) == 2)
        asker.cancel(extending)
        swapping = asker.attempt(token=b"new", command=HAND_OFF, extra=(TOKEN,))
        go.set()
        await swapping
        await soon(lambda: not engine.pending(b"new") and not engine.pending(TOKEN))
        extensions = [one for one in node.received() if one.argv[-1] == b"10000" and b"new" not in one.argv]
        assert len(extensions) == 2, "the first try, and the extension as it was asked for"
        retire(asker)


@on_loop
async def test_an_undo_succeeds_even_if_the_server_has_closed_the_idle_connection(
    engine_of, valkey: LocalNode
) -> None:
    """The loop has no connection, and the server has closed the idle one that threads have used."""
    engine = engine_of(valkey.url)
    assert thread_try(engine).verdict == GRANTED
    for _ in range(5):
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        raw(valkey, "SET", KEY, TOKEN)
        asker = Asker(engine)
        asker.line.undo(KEY, TOKEN)
        await soon(lambda: not raw(valkey, "EXISTS", KEY), 0.5)
        assert thread_try(engine, key=b"other").verdict != UNDECIDED


@on_loop
async def test_a_loop_and_threads_undo_each_others_attempts_in_order(engine_of, valkeys: LocalNodes) -> None:
    """While servers are paused, the loop and threads undo each other's attempts. No key remains."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls(servers))
    asker = Asker(engine)
    await asker.attempt(b"warm up", quorum=3)
    await asker.ask(RELEASE, TOKEN, key=b"warm up", quorum=3)
    tokens = [b"%d" % number for number in range(40)]
    with paused(*servers[:2]):
        asked = [asker.attempt(token, token, limit=10.0) for token in tokens[::2]]
        threads = [
            InBackground(lambda token=token: thread_try(engine, key=token, token=token, limit=0.05))  # type: ignore[misc]
            for token in tokens[1::2]
        ]
        await turns()
        for token in tokens[1::2]:
            asker.line.undo(token, token)
        for token in tokens[::2]:
            engine.undo(token, token)
        for thread in threads:
            assert (await asyncio.to_thread(thread.result)).verdict == UNDECIDED
        for one in asked:
            asker.cancel(one)
    await gone(servers)
    await soon(lambda: not any(map(engine.pending, tokens)))


@on_loop
async def test_lines_of_two_loops_and_threads_share_an_engine(engine_of, valkey) -> None:
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    wins: list[bytes] = []

    async def compete(asker: Asker) -> None:
        for _ in range(50):
            votes = await asker.attempt(token=None)
            if votes.verdict == GRANTED:
                wins.append(votes.token)
                assert raw(valkey, "GET", KEY) == votes.token
                assert (await asker.ask(RELEASE, votes.token)).deleted == 1

    def elsewhere() -> None:
        other = asyncio.new_event_loop()
        try:
            other.run_until_complete(there())
        finally:
            other.close()

    async def there() -> None:
        away = Away(engine)
        await compete(away)
        away.close()

    def in_a_thread() -> None:
        for _ in range(50):
            votes = attempt(engine, token=None)
            if votes.verdict == GRANTED:
                assert ask(engine, RELEASE, votes.token).deleted == 1

    threads = [InBackground(elsewhere), InBackground(in_a_thread)]
    await compete(asker)
    for thread in threads:
        await asyncio.to_thread(thread.result)
    assert len(set(wins)) == len(wins) > 0
    await gone([valkey])


class Away(Asker):
    """An `Asker` in another event loop than the test's. Its creator closes it."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self.leave()


# ---- cancelled requests ----


@pytest.mark.parametrize("warm", [True, False], ids=["connected", "connecting"])
@pytest.mark.parametrize("moment", ["before the flush", "after the flush", "cancelled", "in another thread"])
@on_loop
async def test_a_cancelled_attempt_on_a_loop_leaves_no_token(
    engine_of, valkeys, warm: bool, moment: str, loop_kind: str
) -> None:
    """The future is not changed, and the lock can be acquired at once."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls(servers))
    asker = Asker(engine)
    if warm:
        await asker.ask(EXISTS, quorum=3)
    asked = asker.attempt(quorum=3)
    if moment == "after the flush":
        await turns(1)
    elif moment == "cancelled":
        await turns(2)
        asked.future.cancel()
    settled = asked.future.done()
    if moment == "in another thread":
        InBackground(lambda: asker.cancel(asked)).result()
    else:
        asker.cancel(asked)
    assert asked.votes.verdict == UNDECIDED
    votes = await asker.attempt(token=b"next", quorum=3)
    assert (votes.verdict, votes.yes) == (GRANTED, 3)
    assert asked.future.done() == settled
    assert asked.votes.verdict == UNDECIDED
    assert [raw(server, "GET", KEY) for server in servers] == [b"next"] * 3
    assert not engine.pending(TOKEN)
    asker.cancel(asked)
    assert (await asker.ask(RELEASE, b"next", quorum=3)).deleted == 3


@on_loop
async def test_cancelling_an_attempt_sends_its_undo_without_waiting_for_the_loop(engine_of, valkey) -> None:
    """The undo needs no further iteration of the loop."""
    asker = Asker(engine_of(valkey.url))
    await asker.ask(EXISTS)
    sent, unsent, granted = asker.attempt(b"sent"), asker.attempt(b"unsent"), asker.attempt(b"granted")
    await granted
    sent = asker.attempt(b"sent again", b"2")
    await turns(1)
    asker.cancel(granted)
    asker.cancel(sent)
    last = asker.attempt(b"never flushed", b"3")
    asker.cancel(last)
    eventually(lambda: raw(valkey, "KEYS", "*") in ([b"sent", b"unsent"], [b"unsent", b"sent"]), 2)
    asker.cancel(unsent)
    asker.line.undo(b"sent", TOKEN)
    eventually(lambda: raw(valkey, "DBSIZE") == 0, 2)


@pytest.mark.parametrize("result", ["granted", "refused", "error"])
@on_loop
async def test_giving_up_what_has_its_result(engine_of, result: str) -> None:
    """Also in the callback of the result. The token is deleted unless the attempt was refused."""
    reply = {"granted": OK, "refused": NIL, "error": OOM}[result]
    with ScriptedNode(answer=by_name(SET=reply, EVAL=b":1\r\n")) as node:
        asker = Asker(engine_of(node.url))
        for number in range(1, 4):
            asked = asker.attempt()
            asked.future.add_done_callback(lambda _, asked=asked: asker.cancel(asked))  # type: ignore[misc]
            await asked.future
            await turns()
            assert asked.votes.verdict == UNDECIDED
            asker.cancel(asked)
            await asker.ask(EXISTS)
            sent = [name for name in names(node) if name != "EXISTS"]
            assert sent.count("SET") == number
            assert (sent[-1] == "EVAL") == (result != "refused")
        assert len(node.peers) == 1


@on_loop
async def test_giving_up_a_read_or_a_release(engine_of, valkey) -> None:
    """A cancelled release still deletes the key. A cancelled read has no effect."""
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.attempt()
    read = asker.ask(EXISTS)
    asker.cancel(read)
    for flushed in (True, False):
        drop = asker.ask(RELEASE, TOKEN)
        await turns(1 if flushed else 0)
        asker.cancel(drop)
        assert drop.votes.verdict == UNDECIDED
        votes = await asker.attempt(token=b"next")
        assert votes.verdict == GRANTED
        assert not drop.future.done()
        assert (await asker.ask(RELEASE, b"next")).deleted == 1
        await asker.attempt()
    done = asker.ask(RELEASE, TOKEN)
    await done
    asker.cancel(done)
    never = engine.votes()
    asker.line.cancel(never)
    assert never.verdict == UNDECIDED
    await gone([valkey])


@on_loop
async def test_giving_up_while_the_server_stands_still(engine_of, valkeys) -> None:
    """All attempts are undone in order when the server continues."""
    servers = list(valkeys)[:3]
    engine = engine_of(*urls(servers))
    asker = Asker(engine)
    await asker.ask(EXISTS, quorum=3)
    with paused(*servers):
        asked = [asker.attempt(b"%d" % number, b"%d" % number, limit=10.0) for number in range(30)]
        await turns()
        drop = asker.ask(RELEASE, b"5", key=b"5", limit=10.0)
        for one in [*asked, drop]:
            asker.cancel(one)
        assert engine.pending(b"7")
    await soon(lambda: not any(engine.pending(one.votes.token) for one in asked))
    assert [raw(server, "DBSIZE") for server in servers] == [0, 0, 0]
    assert not any(one.future.done() for one in asked)
    assert (await asker.attempt(b"1", quorum=3)).verdict == GRANTED


@pytest.mark.parametrize("tracking", [None, True], ids=["connecting", "in the handshake"])
@on_loop
async def test_giving_up_before_there_is_a_connection(engine_of, valkey, tracking: bool | None) -> None:
    """The proxy holds back all traffic for a while."""
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        engine = engine_of(proxy.url)
        asker = Asker(engine, tracking)
        given_up = [asker.attempt(b"%d" % number, b"%d" % number, limit=10.0) for number in range(3)]
        await turns()
        kept = asker.attempt(limit=10.0)
        for one in given_up:
            asker.cancel(one)
        proxy.heal()
        assert (await kept).verdict == GRANTED
        await soon(lambda: raw(valkey, "KEYS", "*") == [KEY])
        await soon(lambda: not any(engine.pending(one.votes.token) for one in given_up))


@on_loop
async def test_giving_up_what_is_queued_behind_a_threads_write(engine_of) -> None:
    """The undo is sent on the thread's connection, after that write."""
    arrived, go = threading.Event(), threading.Event()
    first = [expect("SET"), tell(arrived), wait(go), send(OK), serve(by_name(SET=NIL, EVAL=b":1\r\n"))]
    with ScriptedNode(first, answer=by_name()) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        holder = InBackground(lambda: attempt(engine))
        await soon(arrived.is_set)
        asked = asker.attempt()  # with the same token
        asker.cancel(asked)
        go.set()
        holder.result()
        await soon(lambda: names(node).count("EVAL") >= 1)
        of_token = [(one.name, one.connection) for one in node.received() if TOKEN in one.argv]
        assert of_token[-1] == ("EVAL", 0)
        assert {connection for _, connection in of_token} == {0}
        await soon(lambda: not engine.pending(TOKEN))
        retire(asker)


@on_loop
async def test_the_reply_to_a_cancelled_request_is_not_given_to_the_next_one(
    engine_of, valkey, loop_kind: str
) -> None:
    """Each reply takes 100 ms. The first request is cancelled after 20 ms."""
    with FaultProxy(valkey) as proxy:
        asker = Asker(engine_of(proxy.url))
        await asker.ask(EXISTS)
        raw(valkey, "SET", "taken", "somebody else's")
        proxy.delay(down=0.1)
        for first, second, verdict in [
            (b"x", b"y", GRANTED),
            (b"x", b"taken", REFUSED),
            (b"taken", b"z", GRANTED),
        ]:
            asked = asker.attempt(first, b"first")
            try:
                await asyncio.wait_for(asked.future, 0.02)
            except TimeoutError:
                asker.cancel(asked)
            votes = await asker.attempt(second, b"second")
            assert votes.verdict == verdict
            assert raw(valkey, "GET", b"x") is None
            assert raw(valkey, "GET", second) == (b"second" if verdict == GRANTED else b"somebody else's")
            assert raw(valkey, "GET", b"taken") == b"somebody else's"
        assert asked.future.cancelled()


@on_loop
async def test_new_loop_connections_undo_an_attempt_granted_on_closed_ones(engine_of, valkey) -> None:
    """A task may not have seen its result when its loop gets new connections."""
    engine = engine_of(valkey.url)
    before, after = Asker(engine), Asker(engine)
    asked = before.attempt()
    assert (await asked).verdict == GRANTED
    before.line.close()
    after.cancel(asked)
    assert asked.votes.verdict == UNDECIDED
    await gone([valkey])


@on_loop
async def test_closing_loop_connections_does_not_mark_nodes_as_unavailable(engine_of, valkey) -> None:
    """Other connections to them can be opened at once."""
    engine = engine_of(valkey.url)
    for turn in range(20):
        asker = Asker(engine)
        asker.attempt()
        await turns(turn % 5)
        asker.line.close()
        assert engine.unavailable() == 0


@pytest.mark.parametrize("after", ["line.close()", "loop.close()"])
def test_giving_up_after_the_end(engine_of, valkey, loop_kind: str, after: str) -> None:
    """A task may be garbage-collected after its loop is closed."""
    engine = engine_of(valkey.url)
    left: list[tuple[Asker, Asked]] = []

    async def main() -> None:
        asker = Asker(engine)
        asked = asker.attempt()
        assert (await asked).verdict == GRANTED
        left.append((asker, asked))
        if after == "line.close()":
            retire(asker)
            assert raw(valkey, "GET", KEY) == TOKEN
            asker.cancel(asked)

    if after == "line.close()":
        run(main, loop_kind)
    else:
        leave_open(main, loop_kind)
        ((asker, asked),) = left
        asker.cancel(asked)
    eventually(lambda: not raw(valkey, "EXISTS", KEY), 2, "it is taken back")
    left[0][0].close()


# ---- limits ----


@pytest.mark.parametrize(
    "wrong",
    [
        lambda asker: asker.attempt(b"k" * (MAX_KEY + 1)),
        lambda asker: asker.attempt(token=b"t" * (MAX_KEY + 1)),
        lambda asker: asker.attempt(command=HAND_OFF, extra=(b"t" * (MAX_KEY + 1),)),
        lambda asker: asker.attempt(command=HAND_OFF),
        lambda asker: asker.ask(RELEASE, TOKEN, key=b"k" * (MAX_KEY + 1)),
        lambda asker: asker.ask(RELEASE),
        lambda asker: asker.ask(REENTRANT_SET_COUNT, OWNER, b"5000"),
        lambda asker: asker.line.undo(b"k" * (MAX_KEY + 1), TOKEN),
        lambda asker: asker.line.undo(KEY, TOKEN, -1, REENTRANT_RELEASE),
        lambda asker: asker.line.post(DELETE_LATCH, b"k" * (MAX_KEY + 1), ()),
        lambda asker: asker.line.post(ACQUIRE, KEY, (TOKEN,)),
    ],
)
@on_loop
async def test_invalid_arguments_raise_a_value_error_and_send_nothing(
    engine_of, wrong: Callable[[Asker], object]
) -> None:
    with ScriptedNode(answer=by_name(SET=OK)) as node:
        engine = engine_of(node.url)
        asker = Asker(engine)
        for connected in (False, True):
            with pytest.raises(ValueError):
                wrong(asker)
            await turns()
            assert len(node.received()) == connected
            assert (await asker.attempt()).verdict == GRANTED if not connected else True
        assert not engine.pending(TOKEN)


@on_loop
async def test_binary_keys_and_keys_of_the_maximum_length_are_accepted(engine_of, valkey) -> None:
    asker = Asker(engine_of(valkey.url))
    for key in (b"", b"\0\r\n$5\r\n", bytes(range(256)), b"k" * MAX_KEY):
        assert (await asker.attempt(key, b"t" * MAX_KEY)).verdict == GRANTED
        assert raw(valkey, "STRLEN", key) == MAX_KEY
        assert (await asker.ask(RELEASE, b"t" * MAX_KEY, key=key)).deleted == 1


@on_loop
async def test_loop_connections_still_work_after_their_engine_is_closed(engine_of, valkey) -> None:
    """Running requests are completed. Later ones use the same connections or new ones."""
    engine = engine_of(valkey.url)
    asker = Asker(engine)
    await asker.attempt()
    asked = asker.attempt(b"other")
    engine.close()
    assert (await asked).verdict == GRANTED
    assert (await asker.ask(RELEASE, TOKEN)).deleted == 1


@on_loop
async def test_closed_loop_connections_reject_new_requests(engine_of, valkey) -> None:
    """New requests raise an error. Methods that a finalizer or the loop may still call raise none."""
    asker = Asker(engine_of(valkey.url))
    asked = asker.attempt()
    await asked
    asker.line.close()
    asker.line.close()
    with pytest.raises(RuntimeError, match="closed"):
        asker.attempt()
    with pytest.raises(RuntimeError, match="closed"):
        asker.ask(RELEASE, TOKEN)
    with pytest.raises(RuntimeError, match="closed"):
        asker.line.post(DELETE_LATCH, KEY, ())
    asker.line.flush()
    asker.line.run_timers()
    asker.line.read(0)
    asker.line.write(0)
    asker.line.undo(KEY, TOKEN)
    await gone([valkey])
