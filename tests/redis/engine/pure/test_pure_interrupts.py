"""The pure engine, interrupted at every step."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from types import CodeType, FunctionType
from typing import Any
from unittest.mock import Mock

import pytest

import redbolt._redis.pure
from redbolt._redis.engine import Settings
from redbolt._redis.engine.contract import NODE_READY, TRACKING_LOST, TTL_REPORTED
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.commands import ACQUIRE, EXISTS, RELEASE
from redbolt._redis.protocol.quorum import GRANTED, YES
from redbolt._redis.pure.request import key_id_of
from tests.redis.engine.pure.helpers import engine_of, now
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, node_votes, send_request
from tests.support.resp import NIL as NIL_REPLY
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.signals import Interrupted, interrupt
from tests.support.steps import expect, send, serve, wait
from tests.support.timing_checks import timing_check


def is_key_gone(clients: list[Client], key: bytes) -> bool:
    return all(client.ask("EXISTS", key) == b":0\r\n" for client in clients)


@pytest.fixture
def clients(valkeys: Any) -> Iterator[list[Client]]:
    clients = [Client(node) for node in valkeys]
    yield clients
    for client in clients:
        client.socket.close()


class InterruptAt:
    """Raises `Interrupted` before the n-th bytecode of the engine's own modules in the main thread."""

    FOLDER = os.path.dirname(redbolt._redis.pure.__file__)

    def __init__(self, number: int) -> None:
        self.remaining = number

    def __enter__(self) -> InterruptAt:
        monitoring = sys.monitoring
        monitoring.use_tool_id(monitoring.DEBUGGER_ID, "interrupts")
        event = monitoring.events.INSTRUCTION
        monitoring.register_callback(monitoring.DEBUGGER_ID, event, self._instruction)
        for code in engine_code_objects():
            monitoring.set_local_events(monitoring.DEBUGGER_ID, code, event)
        return self

    def __exit__(self, *_: object) -> None:
        self.remaining = 0
        for code in engine_code_objects():
            sys.monitoring.set_local_events(sys.monitoring.DEBUGGER_ID, code, 0)
        sys.monitoring.free_tool_id(sys.monitoring.DEBUGGER_ID)

    def _instruction(self, code: CodeType, offset: int) -> None:
        if code.co_name != "_handle_interrupt" and threading.current_thread() is threading.main_thread():
            self.remaining -= 1
            if self.remaining == 0:
                raise Interrupted


def engine_code_objects() -> Iterator[CodeType]:
    """The code objects of all functions in the pure engine."""
    for name, module in list(sys.modules.items()):
        if name.startswith("redbolt._redis.pure."):
            for member in vars(module).values():
                functions = vars(member).values() if isinstance(member, type) else [member]
                for function in functions:
                    if isinstance(function, FunctionType) and function.__module__ == name:
                        yield function.__code__


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.skipif("coverage" in sys.modules, reason="coverage.py already uses sys.settrace")
@pytest.mark.parametrize(
    ("nodes", "connected"), [(2, True), (2, False), (1, True)], ids=["connected", "connecting", "calm"]
)
@pytest.mark.parametrize("operation", ["attempt", "release"])
def test_interrupt_at_any_bytecode_leaves_no_key_and_a_usable_engine(
    valkeys: Any, clients: list[Client], operation: str, nodes: int, connected: bool
) -> None:
    engine = engine_of(*(node.url for node in valkeys[:nodes]))
    step = 7  # tests every 7th of a few thousand bytecodes; varying the prime would cover them all
    number, interrupted, late_interrupts = 1, True, 0
    while interrupted:
        key = b"key %d" % number
        acquired, released = engine.votes(), engine.votes()
        if operation == "release":
            with timing_check():
                assert engine.attempt(acquired, key, None, Settings(10_000, nodes, 0, 10**9))
        if not connected:
            engine.close()
        try:
            with InterruptAt(number):
                if operation == "attempt":
                    engine.attempt(acquired, key, None, Settings(10_000, nodes, 0, 10**9))
                else:
                    engine.request(released, RELEASE, key, (acquired.token,), nodes, 10**9)
            interrupted = False
        except Interrupted:
            # An interrupt at the very end of an attempt leaves it granted, so the caller must undo it.
            if operation == "attempt" and acquired.verdict == GRANTED:
                late_interrupts += 1
                engine.undo(key, acquired.token)
        if operation == "attempt" and not interrupted:
            engine.request(released, RELEASE, key, (acquired.token,), nodes, 10**9)
        elif operation == "release" and not released.token:  # the release had not begun
            engine.undo(key, acquired.token)
        eventually(partial(is_key_gone, clients[:nodes], key), 0.15)
        after = attempt(engine, b"after", None)
        with timing_check():
            assert node_votes(after) == [YES] * nodes
        send_request(engine, RELEASE, after.token, key=b"after")
        number += step
    assert number > 500
    assert late_interrupts <= 1


@pytest.mark.timing
@pytest.mark.skipif("coverage" in sys.modules, reason="coverage.py already uses sys.settrace")
@pytest.mark.parametrize("operation", ["track", "wait", "close"])
@pytest.mark.parametrize("connected", [True, False], ids=["connected", "connecting"])
def test_a_key_tracker_survives_an_interrupt_before_any_bytecode(
    valkeys: Any, operation: str, connected: bool
) -> None:
    """The watchdog cleans up the connections, the tracker starts again, and no connection set stays
    in use.
    """
    engine = engine_of(*(node.url for node in valkeys[:2]))
    pool = engine._pool
    number, interrupted = 1, True
    while interrupted:
        key = b"key %d" % number
        tracker = ThreadTracker(engine)
        if not connected:
            engine.close()
        elif operation == "close":
            with timing_check():
                assert can_track(tracker)
        else:
            tracker.track(KEY, 3, 10**9)
        if operation in ("wait", "close"):
            tracker.track(b"other", 3, 10**9, b"channel" if number % 2 else b"")
        # Keep the connections referenced: if their finalizer ran, it would swallow the interrupt.
        _keep_alive = vars(tracker).get("_connections")
        try:
            with InterruptAt(number):
                if operation == "track":
                    tracker.track(key, 3, 10**9, b"channel" if number % 2 else b"")
                elif operation == "wait":
                    tracker.wait(now() + 10**8)
                else:
                    tracker.close()
            interrupted = False
        except Interrupted:
            pass
        if operation != "close":  # an interrupted close() may or may not be complete
            with timing_check():
                assert can_track(tracker)
            tracker.close()
        tracker.close()
        eventually(lambda: not pool.conn_sets, 0.3)
        number += 1 if operation == "close" else 7 if connected else 29
    assert number > (20 if operation == "close" else 100)
    engine.close()
    eventually(lambda: not pool.conn_sets and not pool.connections)


@pytest.mark.timing
def test_a_tracker_applies_the_shortest_timeout_of_its_unanswered_requests(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    tracker = ThreadTracker(engine)
    tracker.track(KEY, 1, 10**9)
    with timing_check():
        assert tracker.wait(now() + 10**9) == [(NODE_READY, 0, 0, 0)]
    valkey.pause()
    tracker.track(b"long", 1, 5 * 10**9)
    tracker.track(b"short", 1, 5 * 10**7)
    started = time.monotonic()
    assert tracker.wait(now() + 3 * 10**9) == [(TRACKING_LOST, 0, 0, 0)]
    with timing_check():
        assert time.monotonic() - started < 0.05 + 0.15 * SLACK
    assert engine._nodes[0].cause == "no answer within 50 ms"
    valkey.resume()
    tracker.close()


def test_interrupted_fire_and_forget_write_is_not_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    """An undo would also delete the token that an earlier, successful attempt has written."""
    proceed = threading.Event()
    script = [expect("SET"), wait(proceed), send(OK), serve(by_command(SET=NIL_REPLY))]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        first = InBackground(lambda: attempt(engine))
        eventually(lambda: node.received("SET"))
        attempt(engine, b"other", b"other")
        with monkeypatch.context() as patch:
            patch.setattr(engine._pool, "check_in", interrupt)
            with pytest.raises(Interrupted):
                engine.post(ACQUIRE, KEY, (TOKEN, b"5000"))
        proceed.set()
        assert node_votes(first.result()) == [YES]
        eventually(lambda: not engine.pending(TOKEN))
        assert {command.name for command in node.received() if TOKEN in command.argv} == {"SET"}
        engine.close()


def can_track(tracker: Any) -> bool:
    """Whether two nodes report the TTL of a key, after any other events."""
    until = now() + 10**9
    reporting_nodes: set[int] = set()
    tracker.track(b"fine", 3, 10**9)
    while reporting_nodes != {0, 1} and now() < until:
        for event, index, key_id, _ in tracker.wait(until):
            if event == TTL_REPORTED and key_id == key_id_of(b"fine"):
                reporting_nodes.add(index)
            elif event in (NODE_READY, TRACKING_LOST):
                tracker.track(b"fine", 1 << index, 10**9)
    return reporting_nodes == {0, 1}


def test_an_interrupt_while_sending_does_not_garble_the_stream(valkey: Any) -> None:
    """The connection is retired. The undo is sent on a new connection once the server has drained the old
    one.
    """
    engine = engine_of(valkey.url)
    send_request(engine, EXISTS)
    (connection,) = engine._pool.connections
    real_send = connection.sock.send

    def interrupted_send(*args: Any) -> int:
        sent = real_send(*args)
        if threading.current_thread() is threading.main_thread():
            raise Interrupted
        return sent

    connection.sock = Mock(wraps=connection.sock, send=interrupted_send)
    with pytest.raises(Interrupted):
        attempt(engine)
    eventually(lambda: not engine.pending(TOKEN))
    assert raw(valkey, "EXISTS", KEY) == 0
    assert connection not in engine._pool.connections
    assert node_votes(attempt(engine)) == [YES]
