"""The pure engine and its nodes: failure and recovery, authentication, variants and addresses."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import redbolt._pure
from redbolt._base.clock import NEVER
from redbolt._pure import node_state, resolve
from redbolt._pure.agent import AGENT
from redbolt._pure.connection import MOST_BACKLOG
from redbolt._redis.commands import EXISTS, EXTEND, IS_OWNER, RELEASE, TYPE
from redbolt._redis.quorum import FAULT, GRANTED, YES
from tests.engine.pure.helpers import engine_of
from tests.support.clients import SLACK, eventually, fd_count, raw
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, causes, said
from tests.support.resp import NIL as NIL_REPLY
from tests.support.resp import OK, PONG, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, expect_end, hang_up, ignore_rest, send, wait

# ---- nodes that fail and recover ----


def test_a_restarted_node_is_connected_in_the_same_round(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    assert said(attempt(engine)) == [YES]
    valkey.kill()
    valkey.start(empty=True)
    time.sleep(0.003)
    assert said(attempt(engine)) == [YES]


def test_a_paused_node_delays_only_one_round_and_is_used_again_when_it_replies(valkeys: Any) -> None:
    engine = engine_of(*(node.url for node in valkeys[:3]))
    attempt(engine, quorum=3)
    ask(engine, RELEASE, TOKEN, quorum=3)
    valkeys[1].pause()
    votes = attempt(engine, b"other", None, quorum=3, limit=0.05)
    assert said(votes)[1] == FAULT
    assert causes(votes)[1].startswith("no answer within")
    started = time.monotonic()
    for _ in range(20):
        votes = attempt(engine, b"other", None, quorum=3, limit=5.0)
        assert causes(votes)[1].startswith("left out until it answers again: no answer within")
    assert time.monotonic() - started < 1.0 * SLACK
    valkeys[1].resume()
    eventually(lambda: attempt(engine, b"last", b"last", quorum=3).verdict == GRANTED)
    eventually(lambda: raw(valkeys[1], "EXISTS", "other") == 0)


def test_an_unresponsive_connection_is_replaced(valkey: Any, clock: Callable[[float], None]) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    valkey.pause()
    attempt(engine, b"other", b"other", limit=0.05)
    (old,) = engine._pool.connections
    clock(1.1)
    eventually(lambda: old in engine._pool.retired)
    clock(0.6)
    eventually(lambda: len(engine._pool.connections) > 1)
    valkey.resume()
    eventually(lambda: old not in engine._pool.connections)
    eventually(lambda: not engine.pending(b"other"))
    assert raw(valkey, "EXISTS", "other") == 0


def test_a_dead_node_leaves_no_maintenance_scheduled(valkey: Any) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    ask(engine, RELEASE, TOKEN)
    valkey.kill()
    time.sleep(0.003)  # long enough for a check of the connection before anything is sent
    for _ in range(3):
        assert said(attempt(engine)) == [FAULT]
    eventually(lambda: engine._pool.maintenance.due_ns == NEVER)
    valkey.start()


@pytest.mark.slow
def test_the_agent_sleeps_while_nothing_is_outstanding(valkeys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = engine_of(*(node.url for node in valkeys))
    looks: list[int] = []
    do_work = type(engine._pool.maintenance).do_work

    def counted(self: Any) -> None:
        looks.append(1)
        do_work(self)

    monkeypatch.setattr(type(engine._pool.maintenance), "do_work", counted)
    started = time.monotonic()
    for _ in range(300):
        votes = attempt(engine, KEY, None, limit=0.05)
        assert votes.verdict == GRANTED
        ask(engine, RELEASE, votes.token, limit=0.05)
    spent = time.monotonic() - started
    assert len(looks) <= spent / 0.05 + 3, "once per node limit is enough"
    eventually(lambda: AGENT._next_due() == NEVER)
    looks.clear()
    time.sleep(0.15)
    assert not looks


def test_an_error_in_the_agent_is_logged_and_it_goes_on(
    valkey: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    engine = engine_of(valkey.url)
    attempt(engine)
    care = engine._pool.maintenance
    with monkeypatch.context() as patch:
        patch.setattr(type(care), "_undo", lambda *_: 1 / 0)
        engine.undo(KEY, TOKEN)
        eventually(lambda: "ZeroDivisionError" in caplog.text)
    eventually(lambda: raw(valkey, "EXISTS", KEY) == 0)


def test_an_undo_that_turns_out_to_be_unnecessary_is_no_error(
    valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A late reply says so, which is read before the undo is sent."""
    engine = engine_of(valkey.url)
    votes = attempt(engine)
    care, [node] = engine._pool.maintenance, engine._pool.nodes
    idle_ready = care._idle_ready

    def read_reply(node: node_state.NodeState) -> Any:
        node.pending_undos.clear()
        return idle_ready(node)

    monkeypatch.setattr(type(care), "_idle_ready", lambda _, node: read_reply(node))
    with engine._pool.lock:
        node.add_undo((RELEASE.index, (KEY, votes.token)), votes.ended_ns + 10**10)
        care.do_work()
    assert raw(valkey, "EXISTS", KEY) == 1


def test_unanswered_bytes_are_bounded() -> None:
    with ScriptedNode(answer=by_name(EVAL=None, DELIFEQ=None, SET=OK)) as node:
        engine = engine_of(node.url)
        attempt(engine)
        big = b"x" * 60_000
        told = [causes(ask(engine, RELEASE, big, limit=0.001))[0] for _ in range(12)]
        assert told[-1] == "too many unanswered commands"
        assert max(conn.backlog for conn in engine._pool.connections) <= MOST_BACKLOG + 70_000
        engine.close()


def test_retired_connections_are_read_to_their_end() -> None:
    """If a connection is closed with an unread reply, it is reset, and the commands sent on it are lost."""
    script = [expect("SET"), send(NIL_REPLY), expect("EVAL"), expect_end(), send(b":0\r\n"), hang_up()]
    with ScriptedNode(script) as node:
        engine = engine_of(node.url)
        attempt(engine)
        engine.undo(KEY, TOKEN)
        eventually(lambda: node.received("EVAL"))
        engine.close()
        node.check()
        eventually(lambda: not engine._pool.connections)
        assert not engine.pending(TOKEN)


def test_a_closed_engine_sends_its_pending_undos_and_closes_all_connections(valkeys: Any) -> None:
    engine = engine_of(*(node.url for node in valkeys[:3]))
    assert attempt(engine).verdict == GRANTED
    engine.undo(KEY, TOKEN)
    engine.close()
    eventually(lambda: all(raw(node, "EXISTS", KEY) == 0 for node in valkeys[:3]))
    eventually(lambda: not engine._pool.connections and not engine._pool.conn_sets)
    assert attempt(engine).verdict == GRANTED


def test_a_server_that_hangs_up_on_ping_is_not_pinged_again() -> None:
    with ScriptedNode(
        [expect("SET"), ignore_rest()], [expect("PING"), hang_up()], answer=by_name(SET=OK)
    ) as node:
        engine = engine_of(node.url)
        assert said(attempt(engine, limit=0.02)) == [FAULT]
        node.peers[0].hang_up()
        eventually(lambda: said(attempt(engine, b"other", b"other")) == [YES])
        assert len(node.received("PING")) == 1


def test_a_new_connection_to_an_unresponsive_node_starts_with_ping() -> None:
    with ScriptedNode([expect("SET"), ignore_rest()], answer=by_name(SET=OK, PING=PONG)) as node:
        engine = engine_of(node.url)
        assert said(attempt(engine, limit=0.02)) == [FAULT]
        node.peers[0].hang_up()
        eventually(lambda: said(attempt(engine, b"other", b"other")) == [YES])
        second = [one.name for one in node.received() if one.connection == 1]
        assert second[:2] == ["PING", "EVAL"]


# ---- authentication ----


def test_the_password_is_in_no_cause() -> None:
    echo = "ERR unknown command 'AUTH', with args beginning with: 's3cret'"
    with ScriptedNode([expect("AUTH"), send(error(echo)), ignore_rest()]) as node:
        votes = attempt(engine_of(node.url.replace("//", "//:s3cret@")))
        assert said(votes) == [FAULT]
        assert causes(votes) == ["ERR unknown command 'AUTH'"]


def test_nothing_is_sent_before_the_database_is_selected() -> None:
    with ScriptedNode([expect("SELECT"), send(error("ERR DB index is out of range")), ignore_rest()]) as node:
        votes = attempt(engine_of(f"{node.url}/99"))
        assert causes(votes) == ["ERR DB index is out of range"]
        assert [one.name for one in node.received()] == ["SELECT"]


# ---- variants, on real servers ----


def test_a_restricted_user_releases_and_extends_by_what_is_left_to_it(valkey: Any) -> None:
    for forbidden in (["-delifeq"], ["-delifeq", "-evalsha"], ["-evalsha", "-eval"]):
        raw(valkey, "ACL", "SETUSER", "app", "reset", "on", ">pw", "~*", "+@all", *forbidden)
        engine = engine_of(valkey.url.replace("//", "//app:pw@"))
        assert said(attempt(engine)) == [YES]
        assert said(ask(engine, EXTEND, TOKEN, b"5000")) == [YES]
        votes = ask(engine, RELEASE, TOKEN)
        assert (said(votes), votes.deleted) == ([YES], 1)
        redbolt.close()


def test_scripts_may_be_flushed_between_any_two_commands(node: Any) -> None:
    engine = engine_of(node.url)
    for _ in range(3):
        assert said(attempt(engine)) == [YES]
        raw(node, "SCRIPT", "FLUSH")
        assert said(ask(engine, EXTEND, TOKEN, b"5000")) == [YES]
        raw(node, "SCRIPT", "FLUSH")
        assert said(ask(engine, IS_OWNER, TOKEN, b"6")) == [YES]
        votes = ask(engine, RELEASE, TOKEN)
        assert (said(votes), votes.deleted) == ([YES], 1)
        assert causes(ask(engine, TYPE)) == ["none"]


def test_an_extension_that_was_answered_too_late_is_still_done_by_script() -> None:
    """The caller no longer waits when the node replies that it does not know the command."""
    go = threading.Event()
    script = [expect("SET"), wait(go), send(error("ERR syntax error")), expect("EVAL"), send(b":1\r\n")]
    with ScriptedNode([*script, ignore_rest()]) as node:
        engine = engine_of(node.url)
        assert said(ask(engine, EXTEND, TOKEN, b"5000", limit=0.02)) == [FAULT]
        go.set()
        eventually(lambda: node.received("EVAL"))
        eventually(lambda: not engine.pending(TOKEN))
        engine.close()


def test_an_extension_is_not_repeated_after_a_release() -> None:
    go = threading.Event()
    script = [
        expect("SET"),
        expect("EVAL"),
        wait(go),
        send(error("ERR syntax error"), b":1\r\n"),
        expect_end(),
    ]
    with ScriptedNode(script) as node:
        engine = engine_of(node.url)
        assert said(ask(engine, EXTEND, TOKEN, b"5000", limit=0.02)) == [FAULT]
        engine.undo(KEY, TOKEN)
        eventually(lambda: node.received("EVAL"))
        go.set()
        eventually(lambda: not engine.pending(TOKEN))
        engine.close()
        node.check()


# ---- addresses ----


def test_a_hanging_name_lookup_does_not_delay_other_nodes(
    valkeys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    go = threading.Event()
    real = resolve._ask_for

    def hanging(host: str, port: int, flags: int) -> Any:
        if host == "slow.invalid":
            if flags:
                raise socket.gaierror(socket.EAI_NONAME, "not numeric")
            go.wait(10)
        return real("127.0.0.1", port, flags)

    monkeypatch.setattr(resolve, "_ask_for", hanging)
    urls = [valkeys[0].url, valkeys[1].url, f"redis://slow.invalid:{valkeys[2].port}"]
    engine = engine_of(*urls)
    started = time.monotonic()
    assert attempt(engine).verdict == GRANTED
    votes = attempt(engine, b"all", None, quorum=3, limit=0.05)
    assert causes(votes)[2] == f"no connection within {round(50 * SLACK)} ms"
    assert time.monotonic() - started < 1.0 * SLACK
    go.set()
    eventually(lambda: attempt(engine, b"again", b"again", quorum=3).verdict == GRANTED)
    eventually(lambda: all(thread.name != "redbolt-resolver" for thread in threading.enumerate()))


def test_a_name_without_an_address_is_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(resolve, "_ask_for", unknown)
    votes = attempt(engine_of("redis://no.invalid:1"))
    assert causes(votes) == ["cannot resolve its name: Name or service not known"]
    eventually(lambda: all(thread.name != "redbolt-resolver" for thread in threading.enumerate()))


def test_all_addresses_of_a_name_are_tried_in_one_round(valkey: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []

    def two(host: str, port: int, flags: int) -> Any:
        if flags:
            raise socket.gaierror(socket.EAI_NONAME, "not numeric")
        asked.append(port)
        refusing = (socket.AF_INET6, ("::1", port, 0, 0)), (socket.AF_INET, ("127.0.0.2", 1))
        return [*refusing, (socket.AF_INET, ("127.0.0.1", port))]

    monkeypatch.setattr(resolve, "_ask_for", two)
    engine = engine_of(f"redis://localhost:{valkey.port}")
    assert said(attempt(engine)) == [YES]
    engine.close()
    assert said(ask(engine, EXISTS)) == [YES]
    assert len(asked) == 1, "the addresses are kept"


def test_the_backlog_of_a_unix_socket_may_be_full(tmp_path: Any) -> None:
    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(0)
        first.connect(path)
        engine = engine_of(f"unix://{path}")
        asking = InBackground(lambda: attempt(engine))
        time.sleep(0.02)
        accepted = [listener.accept()[0]]
        accepted.append(listener.accept()[0])
        accepted[1].recv(1000)
        accepted[1].sendall(OK)
        assert said(asking.result()) == [YES]
        engine.close()
        for one in accepted:
            one.close()


@pytest.mark.timing
def test_repeated_attempts_on_a_closed_port_fail_fast_and_leak_no_sockets() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    engine = engine_of(f"redis://127.0.0.1:{port}")
    started = time.monotonic()
    for _ in range(200):
        assert causes(attempt(engine)) == ["Connection refused"]
    assert time.monotonic() - started < 0.5 * SLACK
    assert fd_count() < 200
