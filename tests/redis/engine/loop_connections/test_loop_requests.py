"""Loop connections: the requests of all tasks of an event loop share one connection to each node."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import MAX_KEY
from redbolt._redis.protocol.commands import (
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
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, OPEN, REFUSED, UNDECIDED, YES
from redbolt.local import LocalNode
from tests.redis.engine.loop_connections.helpers import (
    CHANNEL,
    OOM,
    OWNER,
    TTL_MS,
    WRONG_TYPE,
    is_delete,
    nodes_with_set_replies,
)
from tests.support.clients import SLACK, raw, urls_of
from tests.support.event_loops import (
    LoopClient,
    LoopRequest,
    attempt_in_thread,
    close_client_and_engine,
    eventually_async,
    on_loop,
    received_commands,
    run_loop_iterations,
    wait_until_keys_gone,
)
from tests.support.requests import KEY, TOKEN, by_command, causes, node_votes, send_request, warmed_up
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    expect,
    send,
    serve,
    tell,
    unknown_command,
    wait,
)
from tests.support.timing_checks import timing_check

SHORT_TIMEOUT = 0.25  # seconds: the node timeout in tests with a silent node; healthy nodes reply in time
SILENT = None
LOADING = error("LOADING server is loading")


# ---- the result of a request ----


SCENARIOS: dict[str, tuple[list[bytes | None], dict[str, Any]]] = {
    # each node's reply to a SET, and the arguments of the attempt
    "one yes": ([OK], {}),
    "one no": ([NIL], {}),
    "one fault": ([OOM], {}),
    "another type": ([WRONG_TYPE], {}),
    "loading": ([LOADING], {}),
    "silent": ([SILENT], {"limit": SHORT_TIMEOUT}),
    "a quorum that no nodes make": ([OK], {"quorum": 2}),
    "all of three": ([OK] * 3, {"quorum": 3}),
    "one of three": ([NIL, NIL, OK], {"quorum": 1}),
    "none of three": ([NIL] * 3, {"quorum": 1}),
    "split": ([OK, NIL, OOM], {}),
    "two of three": ([OK, SILENT, OK], {"quorum": 3, "limit": SHORT_TIMEOUT}),
    "a majority of five": ([OK, OK, NIL, NIL, OK], {}),
    "a majority of five says no": ([OK, OK, NIL, NIL, NIL], {"quorum": 3}),
    "nobody can say": ([OOM, OOM, OK, OK, SILENT], {"limit": SHORT_TIMEOUT}),
    "some are asked": ([OK, NIL, OK, NIL, OOM], {"nodes": 0b00101, "quorum": 2}),
    "one is asked": ([OK, NIL, OK, NIL, OOM], {"nodes": 0b01000, "quorum": 1}),
    "those asked are too few": ([OK, OK, OK], {"nodes": 0b011, "quorum": 3}),
    "nobody is asked": ([OK], {"nodes": 0, "quorum": 1}),
    "too late": ([OK], {"lease": 0.001}),
    "without an end": ([OK], {"lease": 0.0, "command": ACQUIRE_FOREVER}),
}


def order_independent_fields(votes: Votes, decided: bool) -> dict[str, object]:
    """The fields of a result that do not depend on which node replied first."""
    fields: dict[str, object] = {"verdict": votes.verdict, "token": votes.token, "deleted": votes.deleted}
    if not decided:
        fields |= {
            "yes": votes.yes,
            "no": votes.no,
            "maybe_written": votes.maybe_written,
            "outcomes": votes.outcomes(),
        }
    validity_ns = votes.valid_until_ns - votes.started_ns
    return fields | {"validity": validity_ns if validity_ns < 1 << 60 else "no end"}


@pytest.mark.parametrize("scenario", SCENARIOS)
@on_loop
async def test_attempt_gets_the_same_votes_on_a_loop_as_in_a_thread(engine_of, scenario: str) -> None:
    """If a quorum decides early, the individual votes depend on timing and are not compared."""
    replies, arguments = SCENARIOS[scenario]
    decided = scenario in ("one of three", "a majority of five", "a majority of five says no")
    with ExitStack() as stack:
        engine = engine_of(*urls_of(nodes_with_set_replies(stack, replies)))
        by_thread = order_independent_fields(
            await asyncio.to_thread(attempt_in_thread, engine, **arguments), decided
        )
        engine = engine_of(*urls_of(nodes_with_set_replies(stack, replies)))
        client = LoopClient(engine)
        votes = await client.attempt(**arguments)
        by_loop = order_independent_fields(votes, decided)
        assert by_loop == by_thread
        assert votes.started_ns <= votes.ended_ns


COMMAND_SEQUENCE: list[tuple[Command, bytes, tuple[bytes, ...]]] = [
    (TTL, b"plain", ()),
    (ACQUIRE, b"plain", (TOKEN,)),
    (ACQUIRE, b"plain", (b"another",)),
    (IS_OWNER, b"plain", (TOKEN, b"5")),
    (EXISTS, b"plain", ()),
    (TYPE, b"plain", ()),
    (TTL, b"plain", ()),
    (EXTEND, b"plain", (TOKEN, TTL_MS)),
    (EXTEND, b"plain", (b"another", TTL_MS)),
    (REENTRANT_ACQUIRE, b"plain", (OWNER, CHANNEL)),
    (RELEASE, b"plain", (b"another",)),
    (RELEASE, b"plain", (TOKEN,)),
    (EXTEND, b"plain", (TOKEN, TTL_MS)),
    (REENTRANT_ACQUIRE, b"hash", (OWNER, CHANNEL)),
    (REENTRANT_ACQUIRE, b"hash", (b"uuid:2", CHANNEL)),
    (REENTRANT_IS_OWNER, b"hash", (OWNER,)),
    (TYPE, b"hash", ()),
    (REENTRANT_SET_COUNT, b"hash", (OWNER, TTL_MS, b"2")),
    (RELEASE, b"hash", (TOKEN,)),
    (REENTRANT_UNDO, b"hash", (b"uuid:2", CHANNEL)),
    (REENTRANT_RELEASE, b"hash", (OWNER, CHANNEL, b"redisson_unlock_latch:{hash}", TTL_MS)),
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
    client = LoopClient(engine)

    def start_on_loop(command: Command, key: bytes, args: tuple[bytes, ...]) -> LoopRequest:
        if command.is_attempt:
            lease = 0.0 if command is ACQUIRE_FOREVER else 10.0
            return client.attempt(key, args[0], lease=lease, command=command, extra=args[1:])
        return client.ask(command, *args, key=key)

    def run_in_thread(command: Command, key: bytes, args: tuple[bytes, ...]) -> Votes:
        if command.is_attempt:
            lease = 0.0 if command is ACQUIRE_FOREVER else 10.0
            return attempt_in_thread(engine, command, key=key, token=args[0], lease=lease, extra=args[1:])
        return send_request(engine, command, *args, key=key)

    def summarize(votes: Votes) -> tuple[object, ...]:
        return votes.verdict, votes.outcomes(), votes.deleted, votes.maybe_written

    def flush_server() -> None:
        raw(node, "FLUSHALL")
        raw(node, "SCRIPT", "FLUSH")

    expected = [summarize(await asyncio.to_thread(run_in_thread, *call)) for call in COMMAND_SEQUENCE]
    assert sum(verdict == GRANTED for verdict, *_ in expected) > 10
    flush_server()
    assert [summarize(await start_on_loop(*call)) for call in COMMAND_SEQUENCE] == expected
    flush_server()
    scripts = [call for call in COMMAND_SEQUENCE if call[0].plain_variant_count == len(call[0].variants)]
    sequential = [summarize(await start_on_loop(*call)) for call in scripts]
    flush_server()
    assert [summarize(await request) for request in [start_on_loop(*call) for call in scripts]] == sequential


@on_loop
async def test_validity_is_measured_from_before_the_attempt_is_sent(engine_of, clock) -> None:
    """If no validity is left when the reply arrives, the lock is not acquired."""
    proceed = threading.Event()
    script = [
        expect("SET"),
        wait(proceed),
        send(OK),
        expect(is_delete),
        send(b":1\r\n"),
        serve(by_command(SET=OK)),
    ]
    with ScriptedNode(script) as node:
        client = LoopClient(engine_of(node.url))
        request = client.attempt(lease=5.0, limit=20.0)
        await eventually_async(lambda: node.received("SET"))
        clock(5.0)
        proceed.set()
        votes = await request
        assert (votes.verdict, node_votes(votes)) == (UNDECIDED, [FAULT])
        assert "no validity was left" in causes(votes)[0]
        assert votes.ended_ns >= votes.valid_until_ns == votes.started_ns + 5_000_000_000 - 52_000_000
        await eventually_async(lambda: received_commands(node) == ["SET", "EVAL"])
        assert (await client.attempt(token=b"next")).verdict == GRANTED
        close_client_and_engine(client)


@on_loop
async def test_request_completes_as_soon_as_it_has_a_quorum(engine_of) -> None:
    """The third node's late grant is not counted, but the node is marked as possibly written."""
    proceed = threading.Event()
    with ExitStack() as stack:
        others = nodes_with_set_replies(stack, [OK, OK])
        late = stack.enter_context(
            ScriptedNode([expect("SET"), wait(proceed), send(OK), serve(by_command(SET=NIL))])
        )
        client = LoopClient(engine_of(*urls_of(others), late.url))
        votes = await client.attempt()
        assert (votes.verdict, node_votes(votes)) == (GRANTED, [YES, YES, OPEN])
        assert votes.maybe_written == 0b111
        await eventually_async(lambda: late.received("SET"))
        proceed.set()
        again = await client.attempt(token=b"again", quorum=1, nodes=0b100)
        assert node_votes(again) == [OPEN, OPEN, NO]
        assert (votes.yes, votes.verdict, node_votes(votes)) == (2, GRANTED, [YES, YES, OPEN])
        assert received_commands(late) == ["SET", "SET"]
        assert len(late.peers) == 1
        close_client_and_engine(client)


@pytest.mark.timing
@on_loop
async def test_a_late_reply_is_not_counted_or_matched_to_another_request(engine_of) -> None:
    """The late write is undone, and the node is used again once it has replied."""
    proceed = threading.Event()
    script = [
        expect("SET"), expect(is_delete), wait(proceed), send(OK, b":1\r\n"),
        serve(by_command(SET=NIL, EXISTS=b":1\r\n")),
    ]  # fmt: skip
    with ScriptedNode(script, answer=lambda argv: None) as node:  # probes get no reply
        engine = engine_of(node.url)
        client = LoopClient(engine)
        late = await client.attempt(limit=SHORT_TIMEOUT)
        assert (late.verdict, late.yes, node_votes(late)) == (UNDECIDED, 0, [FAULT])
        with timing_check():
            assert causes(late) == [f"no answer within {round(SHORT_TIMEOUT * SLACK * 1000)} ms"]
        await eventually_async(lambda: received_commands(node, 0) == ["SET", "EVAL"])
        assert engine.pending(TOKEN)
        proceed.set()
        await eventually_async(lambda: not engine.pending(TOKEN))
        votes = await client.attempt(token=b"next")
        assert votes.verdict != GRANTED
        with timing_check():
            assert (votes.verdict, node_votes(votes)) == (REFUSED, [NO])
            assert node_votes(await client.ask(EXISTS)) == [YES]
        assert (late.verdict, late.yes, node_votes(late)) == (UNDECIDED, 0, [FAULT])
        with timing_check():
            assert received_commands(node, 0) == ["SET", "EVAL", "SET", "EXISTS"]
        close_client_and_engine(client)


@on_loop
async def test_release_is_sent_only_to_nodes_that_may_have_the_token(engine_of) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=by_command(EVAL=b":1\r\n"))) for _ in range(3)]
        client = LoopClient(engine_of(*urls_of(nodes)))
        votes = await client.ask(RELEASE, TOKEN, quorum=3, maybe_written=0b101)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 2)
        client.connections.undo(KEY, b"other", 0b010)
        await eventually_async(lambda: len(nodes[1].received()) == 1)
        assert [len(node.received()) for node in nodes] == [1, 1, 1]
        assert is_delete(nodes[1].received()[0].argv, token=b"other")
        votes = await client.ask(RELEASE, TOKEN, quorum=3, maybe_written=0)
        assert (votes.verdict, votes.yes, votes.deleted) == (GRANTED, 3, 0)


# ---- variants ----


@on_loop
async def test_a_fallback_does_not_mix_up_the_replies_of_other_commands(engine_of, valkey) -> None:
    """After NOSCRIPT, the fallback variant is sent behind other commands that are already in flight."""
    client = LoopClient(engine_of(valkey.url))
    raw(valkey, "SET", "taken", "x")
    for _ in range(5):
        raw(valkey, "SCRIPT", "FLUSH")
        requests = [
            client.attempt(b"hash", OWNER, command=REENTRANT_ACQUIRE, extra=(CHANNEL,)),
            client.attempt(b"taken"),
            client.ask(EXISTS, key=b"nothing"),
            client.attempt(b"free"),
            client.ask(IS_OWNER, b"x", b"1", key=b"taken"),
        ]
        verdicts = [(await request).verdict for request in requests]
        assert verdicts == [GRANTED, REFUSED, REFUSED, GRANTED, GRANTED]
        assert (await client.ask(REENTRANT_UNDO, OWNER, CHANNEL, key=b"hash")).deleted == 1
        assert (await client.ask(RELEASE, TOKEN, key=b"free")).deleted == 1


@on_loop
async def test_a_cancelled_release_still_falls_back_to_the_next_variant(engine_of) -> None:
    proceed, arrived = threading.Event(), threading.Event()
    script = [
        expect("DELIFEQ"), tell(arrived), wait(proceed), send(unknown_command((b"DELIFEQ",))),
        serve(by_command(DELEX=unknown_command, EVALSHA=error("NOSCRIPT none"), SET=OK)),
    ]  # fmt: skip
    with ScriptedNode([serve(by_command())], script) as node:
        client = LoopClient(warmed_up(engine_of(node.url), RELEASE))
        request = client.ask(RELEASE, TOKEN)
        await eventually_async(arrived.is_set)
        client.cancel(request)
        proceed.set()
        await eventually_async(lambda: received_commands(node)[-1] == "EVAL")
        assert is_delete(node.received()[-1].argv)
        assert (await client.attempt()).verdict == GRANTED
        assert not request.future.done()
        close_client_and_engine(client)


# ---- argument limits, and use after close ----


@pytest.mark.parametrize(
    "invalid_call",
    [
        lambda client: client.attempt(b"k" * (MAX_KEY + 1)),
        lambda client: client.attempt(token=b"t" * (MAX_KEY + 1)),
        lambda client: client.attempt(command=HAND_OFF, extra=(b"t" * (MAX_KEY + 1),)),
        lambda client: client.attempt(command=HAND_OFF),
        lambda client: client.ask(RELEASE, TOKEN, key=b"k" * (MAX_KEY + 1)),
        lambda client: client.ask(RELEASE),
        lambda client: client.ask(REENTRANT_SET_COUNT, OWNER, b"5000"),
        lambda client: client.connections.undo(b"k" * (MAX_KEY + 1), TOKEN),
        lambda client: client.connections.undo(KEY, TOKEN, -1, REENTRANT_RELEASE),
        lambda client: client.connections.post(DELETE_RECEIPT, b"k" * (MAX_KEY + 1), ()),
        lambda client: client.connections.post(ACQUIRE, KEY, (TOKEN,)),
    ],
)
@on_loop
async def test_invalid_arguments_raise_a_value_error_and_send_nothing(
    engine_of, invalid_call: Callable[[LoopClient], object]
) -> None:
    with ScriptedNode(answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        client = LoopClient(engine)
        for connected in (False, True):
            with pytest.raises(ValueError):
                invalid_call(client)
            await run_loop_iterations()
            assert len(node.received()) == connected
            assert (await client.attempt()).verdict == GRANTED if not connected else True
        assert not engine.pending(TOKEN)


@on_loop
async def test_binary_keys_and_keys_of_the_maximum_length_are_accepted(engine_of, valkey) -> None:
    client = LoopClient(engine_of(valkey.url))
    for key in (b"", b"\0\r\n$5\r\n", bytes(range(256)), b"k" * MAX_KEY):
        assert (await client.attempt(key, b"t" * MAX_KEY)).verdict == GRANTED
        assert raw(valkey, "STRLEN", key) == MAX_KEY
        assert (await client.ask(RELEASE, b"t" * MAX_KEY, key=key)).deleted == 1


@on_loop
async def test_loop_connections_still_work_after_their_engine_is_closed(engine_of, valkey) -> None:
    """Running requests are completed. Later ones use the same connections or new ones."""
    engine = engine_of(valkey.url)
    client = LoopClient(engine)
    await client.attempt()
    request = client.attempt(b"other")
    engine.close()
    assert (await request).verdict == GRANTED
    assert (await client.ask(RELEASE, TOKEN)).deleted == 1


@on_loop
async def test_closed_loop_connections_reject_new_requests(engine_of, valkey) -> None:
    """New requests raise RuntimeError, but methods that a finalizer or the loop may still call
    never raise.
    """
    client = LoopClient(engine_of(valkey.url))
    request = client.attempt()
    await request
    client.connections.close()
    client.connections.close()
    with pytest.raises(RuntimeError, match="closed"):
        client.attempt()
    with pytest.raises(RuntimeError, match="closed"):
        client.ask(RELEASE, TOKEN)
    with pytest.raises(RuntimeError, match="closed"):
        client.connections.post(DELETE_RECEIPT, KEY, ())
    client.connections.flush()
    client.connections.run_timers()
    client.connections.read(0)
    client.connections.write(0)
    client.connections.undo(KEY, TOKEN)
    await wait_until_keys_gone([valkey])
