"""The pure engine and its nodes: failure and recovery, variants and addresses."""

from __future__ import annotations

import socket
import threading
import time
from typing import Any

import pytest

from redbolt._base.clock import NEVER
from redbolt._redis.protocol.commands import ACQUIRE, EXISTS, EXTEND, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, YES
from redbolt._redis.pure import node_state, resolve
from redbolt._redis.pure.connection import READY
from redbolt._redis.pure.resp import PREPARED
from redbolt._redis.pure.watchdog import WATCHDOG
from tests.redis.engine.pure.helpers import engine_of
from tests.support.clients import SLACK, eventually, raw
from tests.support.ports import free_port
from tests.support.processes import needs_full_backlog
from tests.support.requests import (
    KEY,
    TOKEN,
    InBackground,
    attempt,
    causes,
    node_votes,
    send_request,
    warmed_up,
)
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, expect_end, send, wait
from tests.support.timing_checks import timing_check

# ---- nodes that fail and recover ----


def test_a_dead_node_leaves_no_maintenance_scheduled(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    send_request(engine, RELEASE, TOKEN)
    valkey.kill()
    time.sleep(0.003)  # idle long enough that the connection is checked before the next send
    for _ in range(3):
        assert node_votes(attempt(engine)) == [FAULT]
    eventually(lambda: engine._pool.maintenance.due_ns == NEVER)
    valkey.start()


@pytest.mark.timing
@pytest.mark.slow
def test_the_watchdog_sleeps_while_nothing_is_outstanding(
    valkeys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = engine_of(*(node.url for node in valkeys))
    wake_ups: list[int] = []
    do_work = type(engine._pool.maintenance).do_work

    def counting_do_work(self: Any) -> None:
        wake_ups.append(1)
        do_work(self)

    monkeypatch.setattr(type(engine._pool.maintenance), "do_work", counting_do_work)
    started = time.monotonic()
    for _ in range(300):
        votes = attempt(engine, KEY, None, limit=0.05)
        with timing_check():
            assert votes.verdict == GRANTED
        send_request(engine, RELEASE, votes.token, limit=0.05)
    spent = time.monotonic() - started
    with timing_check():
        assert len(wake_ups) <= spent / 0.05 + 3, "the watchdog woke more than once per node timeout"
    eventually(lambda: WATCHDOG._next_due() == NEVER)
    wake_ups.clear()
    time.sleep(0.15)
    with timing_check():
        assert not wake_ups


def test_watchdog_logs_an_unexpected_error_and_keeps_running(
    valkey: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    maintenance = engine._pool.maintenance
    with monkeypatch.context() as patch:
        patch.setattr(type(maintenance), "_undo", lambda *_: 1 / 0)
        with engine._pool.lock:  # as in a finalizer, which leaves its undo to the watchdog
            engine.undo(KEY, TOKEN)
        eventually(lambda: "ZeroDivisionError" in caplog.text)
    eventually(lambda: raw(valkey, "EXISTS", KEY) == 0)


def test_watchdog_skips_an_undo_that_a_late_reply_makes_unnecessary(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watchdog reads the late reply just before it would send the undo."""
    engine = engine_of(valkey.url)
    votes = attempt(engine)
    maintenance, [node] = engine._pool.maintenance, engine._pool.nodes
    idle_ready = maintenance._find_idle_connection

    def read_reply(node: node_state.NodeState) -> Any:
        node.pending_undos.clear()
        return idle_ready(node)

    monkeypatch.setattr(type(maintenance), "_find_idle_connection", lambda _, node: read_reply(node))
    with engine._pool.lock:
        node.add_undo((RELEASE.index, (KEY, votes.token)), votes.ended_ns + 10**10)
        maintenance.do_work()
    assert raw(valkey, "EXISTS", KEY) == 1


# ---- variants, on real servers ----


@pytest.mark.timing
def test_extend_is_not_retried_after_a_release() -> None:
    proceed = threading.Event()
    script = [
        expect("SET"),
        expect("EVAL"),
        wait(proceed),
        send(error("ERR syntax error"), b":1\r\n"),
        expect_end(),
    ]
    with ScriptedNode(script) as node:
        engine = warmed_up(engine_of(node.url), EXTEND)
        assert node_votes(send_request(engine, EXTEND, TOKEN, b"5000", limit=0.02)) == [FAULT]
        eventually(lambda: node.received("SET"))
        engine.undo(KEY, TOKEN)
        eventually(lambda: node.received("EVAL"))
        proceed.set()
        eventually(lambda: not engine.pending(TOKEN))
        engine.close()
        node.check()


# ---- addresses ----


@pytest.mark.timing
def test_a_hanging_name_lookup_does_not_delay_other_nodes(
    valkeys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    proceed = threading.Event()
    real = resolve._getaddrinfo

    def hanging_lookup(host: str, port: int, flags: int) -> Any:
        if host == "slow.invalid":
            if flags:
                raise socket.gaierror(socket.EAI_NONAME, "not numeric")
            proceed.wait(10 * SLACK)
        return real("127.0.0.1", port, flags)

    monkeypatch.setattr(resolve, "_getaddrinfo", hanging_lookup)
    urls = [valkeys[0].url, valkeys[1].url, f"redis://slow.invalid:{valkeys[2].port}"]
    engine = engine_of(*urls)
    started = time.monotonic()
    assert attempt(engine).verdict == GRANTED
    votes = attempt(engine, b"all", None, quorum=3, limit=0.05)
    assert causes(votes)[2] == f"no connection within {round(50 * SLACK)} ms"
    with timing_check():
        assert time.monotonic() - started < 5 * SLACK
    proceed.set()
    eventually(lambda: attempt(engine, b"again", b"again", quorum=3).verdict == GRANTED)
    eventually(lambda: all(thread.name != "redbolt-resolver" for thread in threading.enumerate()))


def test_unresolvable_host_name_is_a_node_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing_lookup(*_: object) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(resolve, "_getaddrinfo", failing_lookup)
    votes = attempt(engine_of("redis://no.invalid:1"))
    assert causes(votes) == ["cannot resolve its name: Name or service not known"]
    eventually(lambda: all(thread.name != "redbolt-resolver" for thread in threading.enumerate()))


def test_all_addresses_of_a_host_name_are_tried_in_one_request(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lookups: list[int] = []
    closed_port = free_port()

    def multi_address_lookup(host: str, port: int, flags: int) -> Any:
        if flags:
            raise socket.gaierror(socket.EAI_NONAME, "not numeric")
        lookups.append(port)
        refusing = (socket.AF_INET6, ("::1", port, 0, 0)), (socket.AF_INET, ("127.0.0.1", closed_port))
        return [*refusing, (socket.AF_INET, ("127.0.0.1", port))]

    monkeypatch.setattr(resolve, "_getaddrinfo", multi_address_lookup)
    engine = engine_of(f"redis://localhost:{valkey.port}")
    assert node_votes(attempt(engine)) == [YES]
    engine.close()
    assert node_votes(send_request(engine, EXISTS)) == [YES]
    assert len(lookups) == 2, "one lookup for each connection"


@pytest.mark.parametrize("count", [1, 3])
def test_connection_is_replaced_if_the_server_address_changes_during_a_send(valkeys, monkeypatch, count):
    """The resolver's thread takes no lock, so it may run between the check of a connection and its use."""
    engine = engine_of(*(node.url for node in valkeys[:count]))
    attempt(engine, quorum=count)
    send_request(engine, RELEASE, TOKEN, quorum=count)
    old = [conn for conn in engine._pool.connections if conn.state == READY]
    acquire = PREPARED[ACQUIRE.index]
    [pack] = acquire.packers

    def move_and_pack(arguments):
        acquire.packers = (pack,)
        for conn in old:
            conn.node._note_address_change()
        engine._pool._on_helper_done()
        return pack(arguments)

    monkeypatch.setattr(acquire, "packers", (move_and_pack,))
    attempt(engine, quorum=count)

    assert send_request(engine, RELEASE, TOKEN, quorum=count).deleted == count
    assert [conn.is_wrong_server for conn in old] == [True] * count


@needs_full_backlog
def test_connect_is_retried_while_a_unix_sockets_backlog_is_full(socket_path: str) -> None:
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(socket_path)
        listener.listen(0)
        first.connect(socket_path)
        engine = engine_of(f"unix://{socket_path}")
        asking = InBackground(lambda: attempt(engine))
        time.sleep(0.02)
        accepted = [listener.accept()[0]]
        accepted.append(listener.accept()[0])
        accepted[1].recv(1000)
        accepted[1].sendall(OK)
        assert node_votes(asking.result()) == [YES]
        engine.close()
        for one in accepted:
            one.close()
