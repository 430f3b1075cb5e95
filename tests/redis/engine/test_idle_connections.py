"""A NAT or firewall drops idle connections. The next lock operation succeeds without a long delay."""

from __future__ import annotations

import asyncio
import re
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import redbolt.asyncio
from redbolt import Lock, NodesUnavailable
from redbolt._redis.protocol.quorum import FAULT, YES
from redbolt._redis.pure.watchdog import WATCHDOG
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw, sockets_to_port, watchdog_thread_ids
from tests.support.key_trackers import tracking_clients
from tests.support.middlebox import Middlebox
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, node_votes
from tests.support.resp import OK, PONG, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Step, expect, hang_up, send, wait
from tests.support.timing_checks import timing_check

NAME = "name"


@pytest.fixture
def middlebox(valkey: LocalNode) -> Iterator[Middlebox]:
    with Middlebox(valkey) as middlebox:
        yield middlebox


@pytest.mark.timing
@pytest.mark.parametrize("reset", [False, True], ids=["silent", "reset"])
def test_acquire_is_fast_after_a_middlebox_drops_the_idle_connection(
    make, middlebox: Middlebox, clock: Callable[[float], None], reset: bool
) -> None:
    lock = make(middlebox.url)
    for _ in range(4):
        started = time.monotonic()
        assert lock.acquire(blocking=False)
        lock.release()
        with timing_check():  # a PING may take a quarter of the timeout, at most 250 ms
            assert time.monotonic() - started < 0.25 + 0.3 * SLACK
        clock(600)
        middlebox.forget(reset)
    with timing_check():
        assert len(middlebox.accepted) <= 8


@pytest.mark.parametrize("reset", [False, True], ids=["silent", "reset"])
def test_extend_and_release_succeed_after_a_middlebox_drops_the_idle_connection(
    make, middlebox: Middlebox, valkey: LocalNode, clock: Callable[[float], None], reset: bool
) -> None:
    lock = make(middlebox.url, timeout=3600)
    assert lock.acquire(blocking=False)
    clock(600)
    middlebox.forget(reset)
    assert lock.extend(3600)
    clock(600)
    middlebox.forget(reset)
    lock.release()
    assert raw(valkey, "EXISTS", NAME) == 0


@pytest.mark.timing
def test_redlock_is_fast_after_the_idle_connections_to_all_nodes_are_dropped(
    make, valkeys: LocalNodes, clock: Callable[[float], None]
) -> None:
    middleboxes = [Middlebox(server) for server in list(valkeys)[:3]]
    try:
        lock = make([middlebox.url for middlebox in middleboxes])
        for _ in range(3):
            started = time.monotonic()
            with timing_check():
                assert lock.acquire(blocking=False)
            lease = lock.lease if isinstance(lock, Lock) else None
            lock.release()
            with timing_check():
                assert time.monotonic() - started < 0.25 + 0.3 * SLACK
            if lease is not None:  # await outstanding replies, or the clock jump would time them out
                eventually(lambda lease=lease: not lock._lock_engine.pending(lease.value))
            clock(600)
            for middlebox in middleboxes:
                middlebox.forget()
    finally:
        for middlebox in middleboxes:
            middlebox.close()


def test_renewals_continue_after_a_middlebox_drops_the_idle_connection(
    make, middlebox: Middlebox, valkey: LocalNode, clock: Callable[[float], None]
) -> None:
    """A lease of an hour is renewed every twenty minutes: its connection is idle in between."""
    lock = make(middlebox.url, timeout=3600, renew=True)
    assert lock.acquire(blocking=False)
    lease = lock.lease
    for times in range(1, 4):
        clock(1300)
        eventually(lambda times=times: lease.renewal.renewed >= times, what=f"renewal number {times}")  # type: ignore[misc]
        assert lock.held
        middlebox.forget()
    lock.release()
    assert raw(valkey, "EXISTS", NAME) == 0


def test_recently_used_connection_is_not_pinged(engine_of: Callable[..., Any]) -> None:
    with ScriptedNode(answer=by_command(SET=OK, PING=PONG, DELIFEQ=b":1\r\n")) as node:
        engine = engine_of(node.url)
        for _ in range(20):
            attempt(engine)
        assert not node.received("PING")
        assert len(node.peers) == 1


@pytest.mark.parametrize("answer", [PONG, error("ERR unknown command 'PING'"), error("NOPERM no"), hang_up()])
def test_idle_connection_is_pinged_before_use(
    engine_of: Callable[..., Any], clock: Callable[[float], None], answer: bytes | Step
) -> None:
    """Any reply to the PING is enough. If the node hangs up, the same request connects again."""
    with ScriptedNode(answer=by_command(SET=OK, PING=answer)) as node:
        engine = engine_of(node.url)
        for _ in range(3):
            assert node_votes(attempt(engine)) == [1]
            clock(56)
        names = [command.name for command in node.received()]
        assert names[:3] == ["SET", "PING", "SET"]
        assert len(node.peers) == 1 or isinstance(answer, Step)


@pytest.mark.timing
def test_an_unresponsive_node_is_reported_within_its_timeout_after_idle_time(
    make, middlebox: Middlebox, valkey: LocalNode, clock: Callable[[float], None]
) -> None:
    lock = make(middlebox.url, node_timeout=0.2 * SLACK)
    assert lock.acquire(blocking=False)
    lock.release()
    clock(600)
    valkey.pause()
    started = time.monotonic()
    with pytest.raises(NodesUnavailable, match=r"no answer|no connection"):
        lock.acquire(blocking=False)
    with timing_check():
        assert time.monotonic() - started < 0.2 * SLACK + 0.3 * SLACK
    valkey.resume()
    eventually(lambda: try_acquire(lock))
    lock.release()


def try_acquire(lock: Any) -> bool:
    try:
        return bool(lock.acquire(blocking=False))
    except NodesUnavailable:
        return False


# ---- connections that have not been idle long enough for a PING ----


def test_connection_idle_for_under_55_seconds_is_not_pinged(engine_of, clock) -> None:
    with ScriptedNode(answer=by_command(SET=OK, PING=PONG)) as node:
        engine = engine_of(node.url)
        for idle_seconds in (0, 3, 50, 50):
            clock(idle_seconds)
            assert node_votes(attempt(engine)) == [YES]
        assert [command.name for command in node.received()] == ["SET"] * 4


def close_connections(server: LocalNode) -> None:
    assert raw(server, "CLIENT", "KILL", "TYPE", "NORMAL")


@pytest.mark.every_case
def test_calls_succeed_after_the_server_closes_the_idle_connection(make, valkey: LocalNode, clock) -> None:
    lock = make(valkey.url, timeout=3600)
    assert lock.acquire(blocking=False)
    lock.release()
    for call in (lambda: lock.acquire(blocking=False), lambda: lock.extend(3600)):
        clock(5)
        close_connections(valkey)
        assert call()
    clock(5)
    close_connections(valkey)
    lock.release()
    assert raw(valkey, "EXISTS", NAME) == 0


@pytest.mark.every_case
@pytest.mark.parametrize("confirm", [True, False], ids=["nothing unread", "a reply unread"])
def test_calls_succeed_after_a_disconnect_that_the_loop_has_not_noticed(
    engine_kind, valkey, clock, confirm
) -> None:
    async def main() -> None:
        for _ in range(3):
            lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind, confirm_release=confirm)
            assert await lock.acquire(blocking=False)
            await lock.release()
            eventually(lambda: not raw(valkey, "EXISTS", NAME))
            close_connections(valkey)
            clock(0.01)

    asyncio.run(main())


@pytest.mark.skipif(not hasattr(select, "POLLRDHUP"), reason="needs POLLRDHUP, which only Linux has")
def test_calls_succeed_after_a_disconnect_hidden_behind_an_unread_reply(engine_of, clock) -> None:
    late = threading.Event()
    script = [expect("SET"), send(OK), expect("SET"), wait(late), send(OK), hang_up()]
    yes = by_command(SET=OK)
    with ScriptedNode(answer=yes) as quick, ScriptedNode(script, answer=yes) as slow:
        engine = engine_of(quick.url, slow.url)
        attempt(engine, quorum=2, limit=30)
        attempt(engine, quorum=1, limit=30)
        late.set()
        eventually(lambda: all(map(is_closed_by_peer, sockets_to_port(slow.port))))
        clock(0.01)
        assert node_votes(attempt(engine, quorum=2, limit=30)) == [YES, YES]


def is_closed_by_peer(sock: socket.socket) -> bool:
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    return bool(poll.poll(0))


def test_renewals_succeed_after_the_server_closes_the_idle_connection(make, valkey, clock) -> None:
    lock = make(valkey.url, timeout=60, renew=True)
    assert lock.acquire(blocking=False)
    renewal = lock.lease.renewal
    for times in (1, 2, 3):
        clock(21)
        eventually(lambda times=times: renewal.renewed >= times)
        close_connections(valkey)
    assert renewal.failed == 0
    clock(1)
    lock.release()


class ConcurrentAttempts:
    """Withholds replies until three attempts are in flight, so that each needs its own connection."""

    def __init__(self) -> None:
        self.barrier = threading.Barrier(3)

    def answer(self, argv) -> bytes:
        self.barrier.wait(10 * SLACK)
        return OK

    def run(self, engine) -> None:
        calls = [InBackground(lambda: attempt(engine, token=None, limit=30)) for _ in range(3)]
        assert [node_votes(call.result()) for call in calls] == [[YES]] * 3


def watchdog_sleeps(engine_kind: str) -> int | None:
    """How often the watchdog has gone to sleep. None if it has exited, or if the OS does not report this."""
    for thread in watchdog_thread_ids(engine_kind):
        with suppress(OSError):
            status = Path(f"/proc/self/task/{thread}/status").read_text()
            if found := re.search(r"\bvoluntary_ctxt_switches:\s*(\d+)", status):
                return int(found[1])
    return None


def wait_for_watchdog_cycle(engine_kind: str) -> None:
    if sleeps := watchdog_sleeps(engine_kind):
        eventually(lambda: watchdog_sleeps(engine_kind) != sleeps, 20, "the watchdog has run")


@pytest.mark.slow
@pytest.mark.gate
def test_spare_connections_are_closed_after_a_minute_of_idleness(engine_kind, engine_of, clock) -> None:
    WATCHDOG.before_fork()  # this exit request must not apply to a watchdog that starts later
    attempts = ConcurrentAttempts()
    with ScriptedNode(answer=by_command(SET=attempts.answer)) as node:
        engine = engine_of(node.url)
        attempts.run(engine)
        engine.undo(KEY, TOKEN)  # starts the watchdog
        eventually(lambda: not engine.pending(TOKEN))
        for _ in range(4):
            clock(11)
            wait_for_watchdog_cycle(engine_kind)
        attempts.run(engine)
        assert len(node.peers) == 3

        clock(61)
        eventually(lambda: len(list(sockets_to_port(node.port))) == 1)


@pytest.mark.every_case
@pytest.mark.parametrize("reset", [False, True], ids=["silent", "reset"])
def test_one_dropped_connection_triggers_a_check_of_the_other_connections(
    engine_of, clock, reset: bool
) -> None:
    attempts = ConcurrentAttempts()
    with (
        ScriptedNode(answer=by_command(SET=attempts.answer, PING=PONG)) as node,
        Middlebox(node) as middlebox,
    ):
        engine = engine_of(middlebox.url)
        attempts.run(engine)
        clock(5)
        assert middlebox.forget(reset) == 3
        assert node_votes(attempt(engine, limit=0.05)) == [FAULT]
        eventually(lambda: not engine.unavailable())
        attempts.run(engine)


# ---- TCP keepalive ----


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="this system has no TCP_KEEPIDLE option")
def test_every_connection_uses_tcp_keepalive_including_the_trackers(make, valkey: LocalNode) -> None:
    raw(valkey, "SET", NAME, "somebody else's")
    lock = make(valkey.url, blocking_timeout=30)
    before = len(list(sockets_to_port(valkey.port)))
    waiting = InBackground(lambda: lock.acquire())
    eventually(lambda: tracking_clients(valkey), what="the waiter has enabled tracking")
    sockets = 0
    for sock in sockets_to_port(valkey.port):
        sockets += 1
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        assert [sock.getsockopt(socket.IPPROTO_TCP, option) for option in options] == [30, 10, 3]
    assert sockets > before
    raw(valkey, "DEL", NAME)
    assert waiting.result()
    lock.release()
