"""The key-and-token API with unreachable nodes and interrupts."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from redbolt import NodesUnavailable, ReleaseUnconfirmed, SetupError
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.locker.helpers import (
    FOREIGN_TOKEN,
    Locks,
    acquire_on_all,
    addresses,
    expect_all_reply,
    expect_ttl,
)
from tests.locks.redis.types.test_interrupts import (
    Instruction,
    Interrupt,
    expect_no_tokens,
    run_with_interrupt,
)
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.faults import paused
from tests.support.requests import WARM_UP_KEY, by_command
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.signals import Interrupted
from tests.support.steps import Argv

# ---- unreachable nodes ----


def test_all_operations_work_with_a_minority_of_nodes_down(
    style, engine_kind: str, valkeys: LocalNodes
) -> None:
    for how in ("kill", "pause"):
        for count, bad in ((3, 1), (5, 2)):
            servers = list(valkeys)[:count]
            locks = style(urls_of(servers), engine_kind)
            assert locks.release("warm up", "token") is False
            for server in servers[:bad]:
                getattr(server, how)()
            token = locks.acquire("key")
            assert token is not None
            assert locks.acquire("key") is None
            assert locks.extend("key", token, 20_000) is True
            assert locks.extend("key", "wrong", 20_000) is False
            assert locks.release("key", "wrong") is False
            expect_ttl(servers[bad:], 20_000)
            assert locks.release("key", token) is True
            expect_all_reply(servers[bad:], 0, "DBSIZE")
            for server in servers[:bad]:
                if how == "kill":
                    server.start(empty=True)
                else:
                    server.resume()


@each_api_and_loop
def test_each_call_raises_an_error_without_a_majority(
    style, actors: Actors, engine_kind: str, servers: list[LocalNode], backoffs: list[float]
) -> None:
    # A short backoff may be skipped, so threads use a long delay, which the `backoffs` fixture records
    # without sleeping.
    delay = 5 if actors.api == "threads" else 0.01
    locks = style(urls_of(servers), engine_kind, tries=3, delay=delay)
    token = acquire_on_all(locks, servers)
    bad = len(servers) // 2 + 1
    for server in servers[:bad]:
        server.kill()
    cause = "the server is unavailable" if bad == 1 else f"a quorum needs {bad}"
    with pytest.raises(NodesUnavailable, match=f"cannot acquire .*{cause}") as caught:
        locks.acquire("another key")
    assert set(caught.value.causes) == addresses(servers[:bad])
    if actors.api == "threads":  # backoffs in tasks are not recorded
        assert len(backoffs) == 2  # there were three tries
    with pytest.raises(NodesUnavailable, match="cannot extend") as caught:
        locks.extend("key", token, 20_000)
    assert set(caught.value.causes) == addresses(servers[:bad])
    with pytest.raises(ReleaseUnconfirmed, match="can be tried again") as unconfirmed:
        locks.release("key", token)
    assert set(unconfirmed.value.causes) == addresses(servers[:bad])
    expect_all_reply(servers[bad:], 0, "DBSIZE")


@each_api
def test_an_authentication_error_is_raised_without_a_retry(
    style, engine_kind: str, servers: list[LocalNode], backoffs: list[float]
) -> None:
    urls = [url.replace("//", "//ann:s3cret@") for url in urls_of(servers)]
    locks = style(urls, engine_kind, tries=3, delay=5.0)
    for operation in (
        lambda: locks.acquire("key"),
        lambda: locks.extend("key", "token", 1_000),
    ):
        with pytest.raises(SetupError) as caught:
            operation()
        assert set(caught.value.causes) <= addresses(servers)
        assert len(caught.value.causes) > len(servers) // 2
        assert "s3cret" not in str(caught.value)
    assert backoffs == []  # there was no second try
    with pytest.raises(ReleaseUnconfirmed):
        locks.release("key", "token")
    expect_all_reply(servers, 0, "DBSIZE")


def test_unconfirmed_release_can_be_retried(style, engine_kind: str, servers: list[LocalNode]) -> None:
    node_timeout = 0.1 * SLACK
    locks = style(urls_of(servers), engine_kind, node_timeout=node_timeout)
    token = acquire_on_all(style(urls_of(servers), engine_kind), servers)
    with paused(*servers):
        started = time.monotonic()
        with pytest.raises(ReleaseUnconfirmed, match="can be tried again") as caught:
            locks.release("key", token)
        assert node_timeout <= time.monotonic() - started < node_timeout + 3 * SLACK
        assert set(caught.value.causes) == addresses(servers)

    def retry_release() -> bool:
        try:
            locks.release("key", token)  # False is fine, too: the first call may have been executed
        except ReleaseUnconfirmed as error:
            raise AssertionError(error) from error
        return True

    eventually(retry_release, 3, "the release is confirmed")
    expect_all_reply(servers, 0, "DBSIZE")
    assert locks.release("key", token) is False


@pytest.mark.timing
def test_an_acquire_without_a_reply_is_undone_when_the_server_resumes(
    style, engine_kind: str, servers: list[LocalNode]
) -> None:
    locks = style(urls_of(servers), engine_kind, tries=1, node_timeout=0.05 * SLACK)
    assert style(urls_of(servers), engine_kind).release("warm up", "token") is False
    with paused(*servers), pytest.raises(NodesUnavailable):
        locks.acquire("key", 60_000)
    for server in servers:
        eventually(lambda server=server: raw(server, "PING"))  # type: ignore[misc]
    expect_all_reply(servers, 0, "DBSIZE")


@pytest.mark.parametrize("gone", [2, 3])
def test_extend_fails_after_a_majority_of_nodes_lost_the_key(
    style, engine_kind: str, valkeys: LocalNodes, gone: int
) -> None:
    servers = list(valkeys)
    locks = style(urls_of(servers), engine_kind)
    token = acquire_on_all(locks, servers)
    for server in servers[:gone]:
        raw(server, "DEL", "key")
    assert locks.extend("key", token, 60_000) is (gone == 2)
    if gone == 2:
        expect_ttl(servers, 60_000)
        assert locks.release("key", token) is True
    expect_all_reply(servers, 0, "DBSIZE")


def test_extend_returns_false_if_the_reply_arrives_after_the_ttl(style, engine_kind: str, clock) -> None:
    def reply_late(argv: Argv) -> bytes:
        clock(2)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_late, EVAL=b":1\r\n")) as node:
        locks = style([node.url], engine_kind, node_timeout=60.0)
        for _ in range(2):
            locks.extend(WARM_UP_KEY.decode(), "token", 1_000)
        assert locks.extend("key", "token", 1_000) is False
        eventually(lambda: node.received("EVAL"), what="the extension is undone")
        assert node.received("EVAL")[0].argv[2:] == (b"1", b"key", b"token")
        assert locks.extend("key", "token", 3_000) is True
        assert len(node.received("EVAL")) == 1


# ---- interrupts ----


def interrupt_points(
    prepare: Callable[[str], Any], operation: Callable[[str, Any], object], max_engine_points: int
) -> list[Instruction]:
    """Return the instructions at which to interrupt the operation: all outside the pure engine, and a random
    sample inside it.
    """
    for number in range(2):  # the first run also fills caches and loads scripts
        key = f"first {number}"
        prepared = prepare(key)
        with Interrupt() as dry_run:
            operation(key, prepared)
    inside = [point for point in dry_run.seen if "/_redis/pure/" in point[0].co_filename]
    outside = [point for point in dry_run.seen if "/_redis/pure/" not in point[0].co_filename]
    assert len(outside) > 5
    return outside + random.sample(inside, min(max_engine_points, len(inside)))


@pytest.mark.slow
@pytest.mark.parametrize("waiting", [False, True])
@pytest.mark.parametrize("count", [1, 5], indirect=True)
def test_an_interrupted_acquire_leaves_no_token(
    style, engine_kind: str, servers: list[LocalNode], waiting: bool
) -> None:
    urls = urls_of(servers)
    locks = style(urls, engine_kind, tries=1_000_000, delay=0.002)
    tokens: list[tuple[str, str | None]] = []

    def prepare(key: str) -> None:
        if waiting:
            for server in servers:
                raw(server, "SET", key, FOREIGN_TOKEN, "PX", 3)

    def acquire(key: str, _: object = None) -> None:
        tokens.append((key, locks.acquire(key)))

    count = 0
    for number, at in enumerate(interrupt_points(prepare, acquire, 60)):
        key = f"key {number}"
        prepare(key)
        count += run_with_interrupt(at, lambda key=key: acquire(key))  # type: ignore[misc]
        release_all(locks, tokens)
    assert count > 5
    expect_no_tokens(urls)


def release_all(locks: Locks, tokens: list[tuple[str, str | None]]) -> None:
    while tokens:
        key, token = tokens.pop()
        assert token is not None
        assert locks.release(key, token) is True


@pytest.mark.parametrize("count", [1, 5], indirect=True)
@pytest.mark.parametrize("operation", ["release", "extend"])
@pytest.mark.heavy
def test_interrupted_release_or_extend_leaves_the_lock_releasable(
    style, engine_kind: str, servers: list[LocalNode], operation: str
) -> None:
    """A release after the interrupt deletes the key."""
    urls = urls_of(servers)
    locks = style(urls, engine_kind)

    def prepare(key: str) -> str:
        token = locks.acquire(key)
        assert token is not None
        return token

    def call(key: str, token: str) -> object:
        return locks.release(key, token) if operation == "release" else locks.extend(key, token, 20_000)

    if operation == "extend":
        call("warm up", prepare("warm up"))
    tokens = [(f"key {number}", at) for number, at in enumerate(interrupt_points(prepare, call, 40))]
    for key, at in tokens:
        token = prepare(key)
        run_with_interrupt(at, lambda key=key, token=token: call(key, token))  # type: ignore[misc]
        locks.release(key, token)
    for server in servers:
        raw(server, "DEL", "first 0", "first 1", "warm up")
    expect_no_tokens(urls)


@pytest.mark.parametrize("count", [1, 5], indirect=True)
@pytest.mark.parametrize("how", ["silent", "taken"])
def test_an_exception_in_a_signal_handler_ends_acquire_at_once(
    style, engine_kind: str, servers: list[LocalNode], how: str
) -> None:
    locks = style(urls_of(servers), engine_kind, tries=1_000_000, delay=60.0, node_timeout=30.0)
    assert locks.release("warm up", "token") is False
    interrupted_at = 0.0

    def raise_interrupt(*_: object) -> None:
        nonlocal interrupted_at
        interrupted_at = time.monotonic()
        raise Interrupted

    before = signal.signal(signal.SIGALRM, raise_interrupt)
    try:
        with ExitStack() as stack:
            if how == "silent":
                stack.enter_context(paused(*servers))
            else:
                for server in servers:
                    raw(server, "SET", "key", FOREIGN_TOKEN, "PX", 60_000)
            signal.setitimer(signal.ITIMER_REAL, 0.03)
            with pytest.raises(Interrupted):
                locks.acquire("key", 60_000)
            # The call ends well before the 60 s backoff or the 30 s node timeout would.
            assert time.monotonic() - interrupted_at < 5 * SLACK
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    for server in servers:
        eventually(lambda server=server: raw(server, "PING"))  # type: ignore[misc]
    expect_all_reply(servers, FOREIGN_TOKEN if how == "taken" else None, "GET", "key")
