"""An invalid or endless reply is a fault. It causes no wrong vote, and costs little memory and time."""

from __future__ import annotations

import resource
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from redbolt import Lock, close
from redbolt._redis.engine import Engine, Settings
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import FAULT, NO, YES
from tests.support.clients import SLACK, eventually
from tests.support.requests import attempt, by_command, causes, node_votes, with_new_engines
from tests.support.resp import NIL, OK, error, push
from tests.support.scripted_node import Peer, ScriptedNode
from tests.support.steps import (
    Step,
    expect,
    expect_end,
    handshake,
    hang_up,
    ignore_rest,
    reset,
    send,
    serve,
    tell,
    wait,
)
from tests.support.timing_checks import timing_check

MAX_CLIENTS_ERROR = "ERR max number of clients reached"
TOLERANCE = 0.15 * SLACK
MAX_FLOOD_BYTES = 1 << 28  # bytes after which a flood ends, if the client reads that much


# ---- unsolicited replies ----


@pytest.mark.parametrize("unsolicited", [OK, b":1\r\n", NIL, error("ERR unasked"), b"$2\r\nOK\r\n"], ids=repr)
def test_unsolicited_reply_is_never_matched_to_the_next_command(engine_of, clock, unsolicited: bytes) -> None:
    proceed, sent = threading.Event(), threading.Event()
    script = [expect("SET"), send(OK), wait(proceed), send(unsolicited), tell(sent), ignore_rest()]
    with ScriptedNode(script, answer=by_command(SET=NIL)) as node:
        engine = engine_of(node.url)
        assert node_votes(attempt(engine)) == [YES]
        proceed.set()
        assert sent.wait(5)
        clock(0.01)  # make the connection idle: only then is an engine required to check for stray data
        assert_refused_on_new_connection(engine, node)


def assert_refused_on_new_connection(engine: Engine, node: ScriptedNode) -> None:
    """Retry until an attempt is refused on a new connection, and check that no attempt is granted."""
    seen: list[int] = []

    def refused() -> bool:
        seen.extend(node_votes(attempt(engine)))
        return seen[-1] == NO

    eventually(refused)
    assert set(seen) <= {FAULT, NO}
    assert node.received("SET")[-1].connection == 1


def test_extra_reply_in_the_same_packet_closes_the_connection(engine_of) -> None:
    for second in with_new_engines([OK, b":1\r\n", NIL]):
        with ScriptedNode(
            [expect("SET"), send(OK + second), expect_end()], answer=by_command(SET=NIL)
        ) as node:
            engine = engine_of(node.url)
            assert node_votes(attempt(engine)) == [YES]
            assert node_votes(attempt(engine)) == [NO]
            assert [command.connection for command in node.received("SET")] == [0, 1]


def test_the_max_clients_error_of_a_server_is_reported_as_the_cause(engine_of) -> None:
    with ScriptedNode(
        [expect("SET"), send(error(MAX_CLIENTS_ERROR)), hang_up()], answer=by_command(SET=OK)
    ) as node:
        engine = engine_of(node.url)
        votes = attempt(engine)
        assert (node_votes(votes), causes(votes)) == ([FAULT], [MAX_CLIENTS_ERROR])
        eventually(lambda: node_votes(attempt(engine)) == [YES])


def test_max_clients_error_sent_before_any_command_is_reported(engine_of) -> None:
    script = [send(error(MAX_CLIENTS_ERROR), may_fail=True), ignore_rest()]
    with ScriptedNode(script, answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url.replace("//", "//:secret@"))
        votes = attempt(engine)
        assert (node_votes(votes), causes(votes)) == ([FAULT], [MAX_CLIENTS_ERROR])
        assert not node.received("SET")


# ---- data that is not RESP ----

GARBAGE = (
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    b"\x16\x03\x01\x02\x00\x01\r\n",
    b"\r\n",
    b"\0\0\0\0",
    b"$abc\r\n",
    b":12x\r\n",
    b":\r\n",
    b":99999999999999999999\r\n",
    b"*-7\r\n",
    b"$-7\r\n",
    b"*x\r\n",
    b"*1\r\n?\r\n",
    b">1\r\n!!\r\n",
    b"OK\r\n",
)


@pytest.mark.parametrize("garbage", GARBAGE, ids=repr)
def test_garbage_is_a_fault_and_ends_the_connection(engine_of, garbage: bytes) -> None:
    for before in with_new_engines([b"", push("invalidate", None)]):
        with ScriptedNode(
            [expect("SET"), send(before + garbage), ignore_rest()], answer=by_command(SET=NIL)
        ) as node:
            engine = engine_of(node.url)
            started = time.monotonic()
            votes = attempt(engine, limit=5.0)
            assert node_votes(votes) == [FAULT]
            assert causes(votes) != [""]
            assert time.monotonic() - started < 4.0 * SLACK, (
                "the engine waited for more data after the invalid reply"
            )
            assert_refused_on_new_connection(engine, node)


def test_garbage_after_a_valid_reply_does_not_change_the_vote(engine_of) -> None:
    for garbage in with_new_engines(GARBAGE):
        with ScriptedNode(
            [expect("SET"), send(OK + garbage), ignore_rest()], answer=by_command(SET=NIL)
        ) as node:
            engine = engine_of(node.url)
            assert node_votes(attempt(engine)) == [YES]
            assert_refused_on_new_connection(engine, node)


# ---- endless replies ----


def flood(start: bytes, block: bytes, sent: list[int], seconds: float = 10.0) -> Step:
    """Send ``start``, then ``block`` until the client disconnects or time is up. ``sent`` gets the sizes."""

    def run(peer: Peer) -> None:
        deadline = time.monotonic() + seconds
        try:
            peer.send(start)
            while (
                sum(sent) < MAX_FLOOD_BYTES and time.monotonic() < deadline and not peer.node.closing.is_set()
            ):
                peer.send(block)
                sent.append(len(block))
        except OSError:
            return

    return Step("flood", run)


@contextmanager
def memory_grows_at_most(mib: int) -> Iterator[None]:
    """Fail if the process uses over ``mib`` MiB of additional memory at any moment inside the block."""
    before = _peak_kib(reset=True)
    yield
    assert _peak_kib() - before < mib * 1024


def _peak_kib(reset: bool = False) -> int:
    """The peak memory of this process, since the last reset if the system supports that."""
    status = Path("/proc/self/status")
    if not status.exists():
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024  # macOS reports bytes
    if reset:
        Path("/proc/self/clear_refs").write_text("5")
    return int(status.read_text().partition("VmHWM:")[2].split()[0])


ENDLESS_REPLIES = {
    "bulk": (b"$2147483647\r\n", b"x" * 65_536),
    "status": (b"+", b"x" * 65_536),
    "number": (b":", b"1" * 65_536),
    "length": (b"$", b"1" * 65_536),
    "list": (b"*60000\r\n", b"$2\r\nxx\r\n" * 8192),
    "bulk in a list": (b"*2\r\n$2147483647\r\n", b"x" * 65_536),
    "nesting": (b"", b"*1\r\n" * 16_384),
    "push": (b">2\r\n$2147483647\r\n", b"x" * 65_536),
}


@pytest.mark.slow
@pytest.mark.parametrize(("start", "block"), ENDLESS_REPLIES.values(), ids=ENDLESS_REPLIES)
def test_endless_reply_fails_the_request_with_bounded_memory(engine_of, start: bytes, block: bytes) -> None:
    sent: list[int] = []
    with ScriptedNode([expect("SET"), flood(start, block, sent)], answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        with memory_grows_at_most(16):
            started = time.monotonic()
            votes = attempt(engine, limit=5.0)
            assert node_votes(votes) == [FAULT]
            assert "no answer" not in causes(votes)[0]
            assert time.monotonic() - started < 4.0 * SLACK
            eventually(lambda: node_votes(attempt(engine, token=b"later")) == [YES])


@pytest.mark.slow
def test_endless_value_is_discarded_until_the_timeout(engine_of) -> None:
    script = [expect("SET"), expect("GET"), flood(b"+OK\r\n$9000000000000000000\r\n", b"x" * 65_536, [])]
    with ScriptedNode([*script, ignore_rest()], answer=by_command(SET=OK, EVAL=b":0\r\n")) as node:
        engine = engine_of(node.url)
        votes = engine.votes(pack_command((b"GET", b"data")), 1)
        with memory_grows_at_most(16):
            assert not engine.attempt(votes, b"lock", None, Settings(1_000, 1, 0, 300_000_000))
        assert causes(votes) == ["no answer within 300 ms"]


@pytest.mark.timing
@pytest.mark.parametrize(
    "head",
    [
        b"$9223372036854775807\r\n",
        b"$2147483647\r\n",
        b"*2147483647\r\n",
        b"*9223372036854775807\r\n",
        b"%1000000000\r\n",
    ],
    ids=repr,
)
def test_a_giant_length_allocates_nothing(engine_of, head: bytes) -> None:
    with ScriptedNode(answer=by_command(SET=head)) as node:
        engine = engine_of(node.url)
        with memory_grows_at_most(4):
            assert node_votes(attempt(engine, limit=0.05)) == [FAULT]


@pytest.mark.parametrize("depth", [8, 100, 10_000, 200_000])
def test_deeply_nested_reply_is_a_fault_and_the_engine_recovers(engine_of, depth: int) -> None:
    nested = b"*1\r\n" * depth + b"+OK\r\n"
    with ScriptedNode([expect("SET"), send(nested), ignore_rest()], answer=by_command(SET=OK)) as node:
        engine = engine_of(node.url)
        assert node_votes(attempt(engine)) == [FAULT]
        eventually(lambda: node_votes(attempt(engine, token=b"later")) == [YES])


FLOODS = {
    "pushes": push("invalidate", None) * 100_000,
    "statuses": OK * 300_000,
    "numbers": b":1\r\n" * 300_000,
    "strings": b"$2\r\nxx\r\n" * 300_000,
}


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("block", FLOODS.values(), ids=FLOODS)
def test_a_flood_of_replies_delays_neither_a_request_nor_the_watchdog(engine_of, block: bytes) -> None:
    """The request reads the start of the flood, and the watchdog then drains the connection."""
    with ScriptedNode(
        [expect("SET"), flood(b"", block, [], 0.5), serve(by_command())], answer=by_command(), timeout=20
    ) as node:
        engine = engine_of(node.url)
        started = time.monotonic()
        attempt(engine, limit=0.1)
        with timing_check():
            assert time.monotonic() - started < 0.1 * SLACK + TOLERANCE
        started = time.monotonic()
        engine.pending(b"some token")
        with timing_check():
            assert time.monotonic() - started < TOLERANCE, "pending() was blocked by the watchdog"
        eventually(lambda: node.received("SET"))
        engine.close()
        with timing_check():
            node.check()  # the pure engine needs seconds of processor time to read the whole flood


@pytest.mark.heavy
def test_unread_pushes_do_not_accumulate_in_memory(engine_of) -> None:
    begun = threading.Event()
    pushes = flood(b"", push("m", b"x" * 60_000), [], 0.3)
    with ScriptedNode(
        [expect("SET"), send(OK), tell(begun), pushes, serve(by_command(SET=OK))], answer=by_command()
    ) as node:
        engine = engine_of(node.url)
        assert node_votes(attempt(engine)) == [YES]
        begun.wait(5)
        with memory_grows_at_most(16):
            eventually(lambda: node_votes(attempt(engine, limit=0.3)) == [YES])
        engine.close()


@pytest.mark.timing
@pytest.mark.parametrize(
    "how", [hang_up(), reset(), send(error(MAX_CLIENTS_ERROR))], ids=["hangs up", "resets", "is full"]
)
def test_a_waiter_retries_on_its_connection_if_the_server_refuses_another(
    engine_kind: str, how: Step
) -> None:
    answers = iter([NIL] * 4 + [OK])

    def first_in_queue(argv):
        return b"+0 1 30000 ticket\r\n" if b"join" in argv else b":1\r\n"

    held = by_command(
        SET=lambda argv: next(answers),
        EVAL=first_in_queue,
        PTTL=b":30000\r\n",
        TYPE=b"+string\r\n",
        EVALSHA=first_in_queue,
    )
    with ScriptedNode([serve(lambda argv: handshake(argv) or held(argv))], answer=lambda argv: how) as node:
        lock = Lock(node.url, "name", node_timeout=0.1 * SLACK, sleep=0.01, engine=engine_kind)
        with timing_check():
            assert lock.acquire(blocking_timeout=5 * SLACK) is True
            assert len(node.received("SET")) == 5
        lock.release()
        close()
