"""The test support itself: RESP, scripted nodes and the helpers."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from unittest.mock import ANY

import pytest
import redis

from tests.support import resp
from tests.support.clients import SLACK, Client, eventually, fd_count, raw, thread_count
from tests.support.resp import NIL, OK, PONG, ProtocolError, command, parse_command, push, reply, reply_length
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    ScriptError,
    Step,
    bytewise,
    expect,
    expect_end,
    half_close,
    handshake,
    hang_up,
    ignore_rest,
    reset,
    send,
    serve,
    sleep,
    split,
    tell,
    unknown_command,
    wait,
)

PING = command("PING")
ERROR = resp.error("ERR no")


# RESP


@pytest.mark.parametrize(
    "data",
    [OK, PONG, NIL, ERROR, b":5\r\n", b"*-1\r\n", b"$0\r\n\r\n", b"_\r\n", b"#t\r\n", b",1.5\r\n"]
    + [reply(x) for x in (b"a\r\nb", [], [1, [b"x", None], "y"], {"a": {"b": 1}}, ["", {}])]
    + [push("invalidate", ["name"]), b"=7\r\ntxt:abc\r\n", b"~1\r\n:1\r\n", b"|1\r\n+a\r\n:1\r\n+OK\r\n"],
)
def test_reply_length_is_none_until_the_reply_is_complete(data: bytes) -> None:
    assert [reply_length(data[:end]) for end in range(len(data))] == [None] * len(data)
    assert reply_length(data) == reply_length(data + b":1\r\n") == len(data)
    assert reply_length(b"xx" + data, 2) == len(data) + 2


def test_command_is_parsed_only_when_it_is_whole() -> None:
    data = command("SET", "näme", b"\r\n\0", 7)
    assert [parse_command(data[:end]) for end in range(len(data))] == [None] * len(data)
    assert parse_command(data + PING) == ((b"SET", "näme".encode(), b"\r\n\0", b"7"), len(data))


@pytest.mark.parametrize("data", [b"PING\r\n", b"*1\r\n:1\r\n", b"*x\r\n", b"\0"])
def test_parse_command_rejects_malformed_input(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse_command(data)


@pytest.mark.parametrize("data", [b"\x16\x03\x01", b"$x\r\n", b"*1\r\nhello"])
def test_reply_length_rejects_malformed_input(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        reply_length(data)


# ScriptedNode


def test_scripted_node_matches_commands_sends_replies_and_records_requests() -> None:
    script = [
        expect(["SET", "name", ANY, "PX", 1000]),
        send(OK),
        expect("get"),
        send(reply("value")),
        expect(lambda argv: argv[0] == b"DEL" and len(argv) == 2),
        send(reply(1)),
        expect(PING + PING),
        send(PONG, PONG),
        expect(),
        send(NIL),
    ]
    with ScriptedNode(script) as node, Client(node) as client:
        start = time.monotonic()
        assert client.ask("SET", "name", b"token", "PX", 1000) == OK
        assert client.ask("GET", "name") == b"$5\r\nvalue\r\n"
        assert client.ask("DEL", "name") == b":1\r\n"
        client.socket.sendall(PING)
        assert client.ask("PING") == PONG + PONG
        assert client.ask("ANY", "thing") == NIL
        assert [one.name for one in node.received()] == ["SET", "GET", "DEL", "PING", "PING", "ANY"]
        (only,) = node.received("get")
        assert only.argv == (b"GET", b"name")
        assert only.connection == 0
        assert start <= only.at <= time.monotonic()


@pytest.mark.parametrize("position", range(1, len(OK)))
def test_split_reply_arrives_in_two_reads(position: int) -> None:
    with ScriptedNode([expect(), split(OK, position, pause=0.02 * SLACK)]) as node, Client(node) as client:
        assert client.ask("PING") == OK[:position]
        assert client.read() == OK[position:]


def test_bytewise_reply_arrives_byte_by_byte() -> None:
    with ScriptedNode([bytewise(OK, pause=0.02 * SLACK)]) as node, Client(node) as client:
        assert [client.read() for _ in OK] == [b"+", b"O", b"K", b"\r", b"\n"]


def test_sending_from_the_test_sets_no_timeout_for_an_idle_connection() -> None:
    def send_before_recv(frame, event, function):
        """Send just before the connection's thread reads, as another thread may."""
        if event == "c_call" and function.__name__ == "recv":
            sys.setprofile(None)
            node.peers[0].send(OK)

    def answer(argv):
        sys.setprofile(send_before_recv if argv == (b"PING",) else None)
        return b""

    with ScriptedNode(answer=answer, timeout=0.01) as node, Client(node) as client:
        assert client.ask("PING") == OK
        assert client.is_silent(0.1 * SLACK)
        assert node.peers[0].open


def test_a_script_can_notify_the_test_and_wait_for_it() -> None:
    asked, proceed = threading.Event(), threading.Event()
    with ScriptedNode([expect(), tell(asked), wait(proceed), sleep(0.001), send(OK)]) as node:
        with Client(node) as client:
            client.socket.sendall(PING)
            assert asked.wait(5 * SLACK)
            assert client.is_silent(0.02)
            proceed.set()
            assert client.read() == OK


def test_script_can_close_reset_or_half_close_a_connection() -> None:
    scripts = (
        [expect(), hang_up()],
        [expect(), reset()],
        [expect(), half_close(), expect("LATE"), expect_end()],
    )
    with ScriptedNode(*scripts) as node:
        with Client(node) as closed:
            assert closed.ask("PING") == b""
        with Client(node) as broken:
            broken.socket.sendall(PING)
            assert broken.is_reset()
        with Client(node) as half:
            assert half.ask("PING") == b""
            half.socket.sendall(command("LATE"))


def test_scripted_connection_can_be_controlled_directly_by_the_test() -> None:
    with ScriptedNode([expect(), ignore_rest()]) as node, Client(node) as client:
        client.socket.sendall(PING)
        eventually(lambda: node.received("PING"))
        node.peers[0].send(push("invalidate", ["name"]))
        assert client.read() == b">2\r\n$10\r\ninvalidate\r\n*1\r\n$4\r\nname\r\n"
        client.socket.sendall(command("REST"))
        eventually(lambda: node.received("REST"))
        node.peers[0].reset()
        assert client.is_reset()


def test_reply_callback_serves_concurrent_connections() -> None:
    proceed = threading.Event()

    def answer(argv: tuple[bytes, ...]) -> bytes | Step | None:
        match argv:
            case (b"SET", b"late", *_):
                return wait(proceed)
            case (b"SET", *_):
                return OK
            case (b"EVIL",):
                return hang_up()
            case (b"SILENT",):
                return None
        return unknown_command(argv)

    with ScriptedNode(answer=answer) as node:
        with Client(node) as first, Client(node) as second:
            first.socket.sendall(command("SET", "late", "x"))
            assert second.ask("SET", "name", "x") == OK
            assert second.ask("FOO").startswith(b"-ERR unknown command 'FOO'")
            second.socket.sendall(command("SILENT"))
            assert second.is_silent(0.02)
            assert second.ask("EVIL") == b""
            proceed.set()
            assert first.ask("SET", "name", "x") == OK
            assert {one.connection for one in node.received()} == {0, 1}


def test_redis_py_works_against_a_scripted_node() -> None:
    with ScriptedNode([expect(["GET", "name"]), send(reply("value"))], background=handshake) as node:
        assert raw(node, "GET", "name") == b"value"
    for protocol in (2, 3):
        with ScriptedNode(answer=lambda argv: reply(7), background=handshake) as node:
            client = redis.Redis(port=node.port, protocol=protocol)
            assert client.incr("name") == 7
            client.close()


def assert_script_fails(*scripts: list[Step], talk: Callable[[Client], object], match: str) -> None:
    with pytest.raises(ScriptError, match=match):
        with ScriptedNode(*scripts, timeout=0.1) as node:
            # The node may reset the connection while the client is still connecting.
            with suppress(ConnectionResetError), Client(node) as client:
                talk(client)
                node.check()
            node.check()


@pytest.mark.slow
def test_deviation_from_the_script_raises_script_error() -> None:
    def ask(*argv: str) -> Callable[[Client], object]:
        return lambda client: client.socket.sendall(command(*argv))

    script = [expect("SET"), send(OK), expect("GET")]
    assert_script_fails(script, talk=ask("DEL"), match=r"step 1 of 3, expect\('SET'\): got \(b'DEL',\)")
    assert_script_fails(script, talk=ask("SET"), match=r"step 3 of 3, expect\('GET'\): timed out")
    assert_script_fails(
        script, talk=lambda client: client.socket.shutdown(socket.SHUT_WR), match="client ended the conn"
    )
    assert_script_fails([expect(PING)], talk=ask("PONG"), match="got b'.*PONG")
    assert_script_fails([expect(["A", ANY])], talk=ask("A"), match="got")
    assert_script_fails([expect(lambda argv: False)], talk=ask("A"), match="got")
    assert_script_fails([expect_end()], talk=ask("A"), match="got")
    assert_script_fails(
        [expect()], talk=lambda client: client.socket.sendall(b"garbage"), match="not a RESP command"
    )
    assert_script_fails([wait(threading.Event())], talk=ask("A"), match="not set within")
    assert_script_fails([expect()], [expect()], talk=ask("A"), match="1 of 2 scripts ended")
    assert_script_fails(talk=Client.is_reset, match="scripts for 0 connections")
    assert_script_fails([serve(lambda argv: [][0])], talk=ask("A"), match="IndexError")


def test_command_after_the_end_of_the_script_raises_script_error() -> None:
    with ScriptedNode([expect(), send(OK)]) as node, Client(node) as client:
        client.ask("PING")
        node.check()
        client.socket.sendall(PING)
        assert client.is_reset()
        with pytest.raises(ScriptError, match="after the end of its script"):
            node.check()
        node._errors.clear()


def test_exception_in_the_test_takes_precedence_over_a_script_error() -> None:
    with pytest.raises(ZeroDivisionError), ScriptedNode([expect()]):
        raise ZeroDivisionError


def test_a_closed_scripted_node_leaves_no_threads_or_file_descriptors() -> None:
    fds, threads = fd_count(), thread_count()
    node = ScriptedNode([expect()], answer=lambda argv: None)
    clients = [Client(node) for _ in range(5)]
    clients[3].socket.close()
    eventually(lambda: len(node.peers) == 5)
    node.close()
    for client in clients:
        client.socket.close()
    eventually(
        lambda: fd_count() <= fds and thread_count() <= threads, what="no descriptor or thread is left"
    )


# Helpers


def test_eventually_returns_the_first_truthy_value_or_reports_the_last_result() -> None:
    values = iter([0, "", None, "yes"])
    assert eventually(lambda: next(values)) == "yes"
    with pytest.raises(AssertionError, match=r"not within .* s: the thing; at last it was \[\]"):
        eventually(lambda: [], 0.01, "the thing")

    def never() -> bool:
        raise AssertionError("not yet")

    with pytest.raises(AssertionError, match="at last it raised not yet"):
        eventually(never, 0.01)


def test_fd_count_and_thread_count_track_open_resources() -> None:
    fds = fd_count()
    with socket.socket():
        assert fd_count() == fds + 1
    proceed = threading.Event()
    waiting_threads = [threading.Thread(target=proceed.wait) for _ in range(20)]
    threads = thread_count()  # threads of an earlier test may still be counted
    for thread in waiting_threads:
        thread.start()
    assert thread_count() > threads + 10
    proceed.set()
    for thread in waiting_threads:
        thread.join()
    eventually(lambda: thread_count() <= threads)
