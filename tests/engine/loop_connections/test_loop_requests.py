"""Loop connections: the requests of all tasks of an event loop share one connection to each node."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from redbolt._engine import Votes
from redbolt._engine.contract import MAX_KEY
from redbolt._redis.commands import (
    ACQUIRE,
    ACQUIRE_FOREVER,
    DELETE_RECEIPT,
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
from redbolt.local import LocalNode
from tests.engine.loop_connections.helpers import (
    CHANNEL,
    OOM,
    OWNER,
    SECONDS,
    WRONG,
    is_delete,
    nodes_saying,
)
from tests.support.clients import SLACK, raw, urls_of
from tests.support.event_loops import (
    Asked,
    Asker,
    gone,
    names,
    on_loop,
    retire,
    soon,
    thread_try,
    turns,
)
from tests.support.requests import KEY, TOKEN, ask, by_name, causes, said, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import (
    expect,
    send,
    serve,
    tell,
    unknown_command,
    wait,
)
from tests.support.time_checks import check_of_time

SHORT = 0.25  # seconds: the node timeout where some node does not reply; the others reply within it
SILENT = None
LOADING = error("LOADING server is loading")


# ---- the result of a request ----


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
        engine = engine_of(*urls_of(nodes_saying(stack, replies)))
        by_thread = facts(await asyncio.to_thread(thread_try, engine, **arguments), decided)
        engine = engine_of(*urls_of(nodes_saying(stack, replies)))
        asker = Asker(engine)
        votes = await asker.attempt(**arguments)
        by_line = facts(votes, decided)
        assert by_line == by_thread
        assert votes.started_ns <= votes.ended_ns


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
    (DELETE_RECEIPT, b"redisson_unlock_latch:{hash}", ()),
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
        if command.is_attempt:
            lease = 0.0 if command is ACQUIRE_FOREVER else 10.0
            return asker.attempt(key, args[0], lease=lease, command=command, extra=args[1:])
        return asker.ask(command, *args, key=key)

    def by_thread(command: Command, key: bytes, args: tuple[bytes, ...]) -> Votes:
        if command.is_attempt:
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
    scripts = [call for call in COURSE if call[0].native_variants == len(call[0].variants)]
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
async def test_a_request_waits_for_no_more_than_it_needs(engine_of) -> None:
    """A late yes of the third node is not a vote, but the node may have executed the write."""
    go = threading.Event()
    with ExitStack() as stack:
        others = nodes_saying(stack, [OK, OK])
        late = stack.enter_context(ScriptedNode([expect("SET"), wait(go), send(OK), serve(by_name(SET=NIL))]))
        asker = Asker(engine_of(*urls_of(others), late.url))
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


@pytest.mark.timing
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
        with check_of_time():
            assert causes(late) == [f"no answer within {round(SHORT * SLACK * 1000)} ms"]
        await soon(lambda: names(node, 0) == ["SET", "EVAL"])
        assert engine.pending(TOKEN)
        go.set()
        await soon(lambda: not engine.pending(TOKEN))
        votes = await asker.attempt(token=b"next")
        assert votes.verdict != GRANTED
        with check_of_time():
            assert (votes.verdict, said(votes)) == (REFUSED, [NO])
            assert said(await asker.ask(EXISTS)) == [YES]
        assert (late.verdict, late.yes, said(late)) == (UNDECIDED, 0, [FAULT])
        with check_of_time():
            assert names(node, 0) == ["SET", "EVAL", "SET", "EXISTS"]
        retire(asker)


@on_loop
async def test_a_release_is_sent_only_to_maybe_written_nodes(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_name(EVAL=b":1\r\n"))) for _ in range(3)]
        asker = Asker(engine_of(*urls_of(nodes)))
        votes = await asker.ask(RELEASE, TOKEN, quorum=3, maybe_written=0b101)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 2)
        asker.line.undo(KEY, b"other", 0b010)
        await soon(lambda: len(nodes[1].received()) == 1)
        assert [len(node.received()) for node in nodes] == [1, 1, 1]
        assert is_delete(nodes[1].received()[0].argv, token=b"other")
        votes = await asker.ask(RELEASE, TOKEN, quorum=3, maybe_written=0)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 0)


# ---- variants ----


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
    with ScriptedNode([serve(by_name())], script) as node:
        asker = Asker(warmed_up(engine_of(node.url), RELEASE))
        asked = asker.ask(RELEASE, TOKEN)
        await soon(arrived.is_set)
        asker.cancel(asked)
        go.set()
        await soon(lambda: names(node)[-1] == "EVAL")
        assert is_delete(node.received()[-1].argv)
        assert (await asker.attempt()).verdict == GRANTED
        assert not asked.future.done()
        retire(asker)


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
        lambda asker: asker.line.post(DELETE_RECEIPT, b"k" * (MAX_KEY + 1), ()),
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
        asker.line.post(DELETE_RECEIPT, KEY, ())
    asker.line.flush()
    asker.line.run_timers()
    asker.line.read(0)
    asker.line.write(0)
    asker.line.undo(KEY, TOKEN)
    await gone([valkey])
