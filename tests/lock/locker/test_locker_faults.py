"""Locks by key with unreachable nodes and interrupts."""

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
from tests.lock.locker.helpers import FOREIGN, Locks, addresses, all_answer, taken, ttl_is
from tests.lock.test_interrupts import Instruction, Interrupt, interrupted, no_token_is_left
from tests.support.actors import Actors, each_way, each_way_and_loop
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.faults import paused
from tests.support.requests import WARM_UP_KEY, by_name
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.signals import Interrupted
from tests.support.steps import Argv

# ---- unreachable nodes ----


def test_without_a_minority_everything_works(style, engine_kind: str, valkeys: LocalNodes) -> None:
    for how in ("kill", "pause"):
        for count, bad in ((3, 1), (5, 2)):
            servers = list(valkeys)[:count]
            locks = style(urls_of(servers), engine_kind)
            assert locks.give_back("warm up", "token") is False
            for server in servers[:bad]:
                getattr(server, how)()
            token = locks.take("key")
            assert token is not None
            assert locks.take("key") is None
            assert locks.prolong("key", token, 20_000) is True
            assert locks.prolong("key", "wrong", 20_000) is False
            assert locks.give_back("key", "wrong") is False
            ttl_is(servers[bad:], 20_000)
            assert locks.give_back("key", token) is True
            all_answer(servers[bad:], 0, "DBSIZE")
            for server in servers[:bad]:
                if how == "kill":
                    server.start(empty=True)
                else:
                    server.resume()


@each_way_and_loop
def test_each_call_raises_an_error_without_a_majority(
    style, actors: Actors, engine_kind: str, servers: list[LocalNode], pauses: list[float]
) -> None:
    delay = 5 if actors.api == "threads" else 0.01  # a recorded pause takes no time, a short one may be over
    locks = style(urls_of(servers), engine_kind, tries=3, delay=delay)
    token = taken(locks, servers)
    bad = len(servers) // 2 + 1
    for server in servers[:bad]:
        server.kill()
    cause = "the server is unavailable" if bad == 1 else f"a quorum needs {bad}"
    with pytest.raises(NodesUnavailable, match=f"cannot acquire .*{cause}") as caught:
        locks.take("another key")
    assert set(caught.value.causes) == addresses(servers[:bad])
    if actors.api == "threads":  # the pauses of tasks are not recorded
        assert len(pauses) == 2  # there were three tries
    with pytest.raises(NodesUnavailable, match="cannot extend") as caught:
        locks.prolong("key", token, 20_000)
    assert set(caught.value.causes) == addresses(servers[:bad])
    with pytest.raises(ReleaseUnconfirmed, match="can be tried again") as unconfirmed:
        locks.give_back("key", token)
    assert set(unconfirmed.value.causes) == addresses(servers[:bad])
    all_answer(servers[bad:], 0, "DBSIZE")


@each_way
def test_an_authentication_error_is_raised_without_a_retry(
    style, engine_kind: str, servers: list[LocalNode], pauses: list[float]
) -> None:
    urls = [url.replace("//", "//ann:s3cret@") for url in urls_of(servers)]
    locks = style(urls, engine_kind, tries=3, delay=5.0)
    for verb in (
        lambda: locks.take("key"),
        lambda: locks.prolong("key", "token", 1_000),
    ):
        with pytest.raises(SetupError) as caught:
            verb()
        assert set(caught.value.causes) <= addresses(servers)
        assert len(caught.value.causes) > len(servers) // 2
        assert "s3cret" not in str(caught.value)
    assert pauses == []  # there was no second try
    with pytest.raises(ReleaseUnconfirmed):
        locks.give_back("key", "token")
    all_answer(servers, 0, "DBSIZE")


def test_an_unconfirmed_release_can_be_repeated(style, engine_kind: str, servers: list[LocalNode]) -> None:
    limit = 0.1 * SLACK
    locks = style(urls_of(servers), engine_kind, node_timeout=limit)
    token = taken(style(urls_of(servers), engine_kind), servers)
    with paused(*servers):
        started = time.monotonic()
        with pytest.raises(ReleaseUnconfirmed, match="can be tried again") as caught:
            locks.give_back("key", token)
        assert limit <= time.monotonic() - started < limit + 3 * SLACK
        assert set(caught.value.causes) == addresses(servers)

    def again() -> bool:
        try:
            locks.give_back("key", token)  # False is fine, too: the first call may have been executed
        except ReleaseUnconfirmed as error:
            raise AssertionError(error) from error
        return True

    eventually(again, 3, "it is confirmed")
    all_answer(servers, 0, "DBSIZE")
    assert locks.give_back("key", token) is False


@pytest.mark.timing
def test_an_acquire_without_a_reply_is_undone_when_the_server_resumes(
    style, engine_kind: str, servers: list[LocalNode]
) -> None:
    locks = style(urls_of(servers), engine_kind, tries=1, node_timeout=0.05 * SLACK)
    assert style(urls_of(servers), engine_kind).give_back("warm up", "token") is False
    with paused(*servers), pytest.raises(NodesUnavailable):
        locks.take("key", 60_000)
    for server in servers:
        eventually(lambda server=server: raw(server, "PING"))  # type: ignore[misc]
    all_answer(servers, 0, "DBSIZE")


@pytest.mark.parametrize("gone", [2, 3])
def test_extend_fails_after_a_majority_of_nodes_lost_the_key(
    style, engine_kind: str, valkeys: LocalNodes, gone: int
) -> None:
    servers = list(valkeys)
    locks = style(urls_of(servers), engine_kind)
    token = taken(locks, servers)
    for server in servers[:gone]:
        raw(server, "DEL", "key")
    assert locks.prolong("key", token, 60_000) is (gone == 2)
    if gone == 2:
        ttl_is(servers, 60_000)
        assert locks.give_back("key", token) is True
    all_answer(servers, 0, "DBSIZE")


def test_extend_returns_false_if_the_reply_arrives_after_the_ttl(style, engine_kind: str, clock) -> None:
    def late(argv: Argv) -> bytes:
        clock(2)
        return OK

    with ScriptedNode(answer=by_name(SET=late, EVAL=b":1\r\n")) as node:
        locks = style([node.url], engine_kind, node_timeout=60.0)
        for _ in range(2):
            locks.prolong(WARM_UP_KEY.decode(), "token", 1_000)
        assert locks.prolong("key", "token", 1_000) is False
        eventually(lambda: node.received("EVAL"), what="it is taken back")
        assert node.received("EVAL")[0].argv[2:] == (b"1", b"key", b"token")
        assert locks.prolong("key", "token", 3_000) is True
        assert len(node.received("EVAL")) == 1


# ---- interrupts ----


def places_of(
    prepare: Callable[[str], Any], verb: Callable[[str, Any], object], most: int
) -> list[Instruction]:
    """All places that the second call reaches, but at most ``most`` of those inside the pure engine."""
    for number in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        key = f"first {number}"
        prepared = prepare(key)
        with Interrupt() as nowhere:
            verb(key, prepared)
    inside = [place for place in nowhere.seen if "_pure" in place[0].co_filename]
    outside = [place for place in nowhere.seen if "_pure" not in place[0].co_filename]
    assert len(outside) > 5
    return outside + random.sample(inside, min(most, len(inside)))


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
                raw(server, "SET", key, FOREIGN, "PX", 3)

    def take(key: str, _: object = None) -> None:
        tokens.append((key, locks.take(key)))

    count = 0
    for number, at in enumerate(places_of(prepare, take, 60)):
        key = f"key {number}"
        prepare(key)
        count += interrupted(at, lambda key=key: take(key))  # type: ignore[misc]
        give_all_back(locks, tokens)
    assert count > 5
    no_token_is_left(urls)


def give_all_back(locks: Locks, tokens: list[tuple[str, str | None]]) -> None:
    while tokens:
        key, token = tokens.pop()
        assert token is not None
        assert locks.give_back(key, token) is True


@pytest.mark.parametrize("count", [1, 5], indirect=True)
@pytest.mark.parametrize("verb", ["give_back", "prolong"])
def test_an_interrupt_at_each_place_of_the_other_verbs(
    style, engine_kind: str, servers: list[LocalNode], verb: str
) -> None:
    """A release after the interrupt deletes the key."""
    urls = urls_of(servers)
    locks = style(urls, engine_kind)

    def prepare(key: str) -> str:
        token = locks.take(key)
        assert token is not None
        return token

    def call(key: str, token: str) -> object:
        return locks.give_back(key, token) if verb == "give_back" else locks.prolong(key, token, 20_000)

    if verb == "prolong":
        call("warm up", prepare("warm up"))
    tokens = [(f"key {number}", at) for number, at in enumerate(places_of(prepare, call, 40))]
    for key, at in tokens:
        token = prepare(key)
        interrupted(at, lambda key=key, token=token: call(key, token))  # type: ignore[misc]
        locks.give_back(key, token)
    for server in servers:
        raw(server, "DEL", "first 0", "first 1", "warm up")
    no_token_is_left(urls)


@pytest.mark.parametrize("count", [1, 5], indirect=True)
@pytest.mark.parametrize("how", ["silent", "taken"])
def test_an_exception_in_a_signal_handler_ends_acquire_at_once(
    style, engine_kind: str, servers: list[LocalNode], how: str
) -> None:
    locks = style(urls_of(servers), engine_kind, tries=1_000_000, delay=60.0, node_timeout=30.0)
    assert locks.give_back("warm up", "token") is False
    struck = 0.0

    def strike(*_: object) -> None:
        nonlocal struck
        struck = time.monotonic()
        raise Interrupted

    before = signal.signal(signal.SIGALRM, strike)
    try:
        with ExitStack() as stack:
            if how == "silent":
                stack.enter_context(paused(*servers))
            else:
                for server in servers:
                    raw(server, "SET", "key", FOREIGN, "PX", 60_000)
            signal.setitimer(signal.ITIMER_REAL, 0.03)
            with pytest.raises(Interrupted):
                locks.take("key", 60_000)
            assert time.monotonic() - struck < 5 * SLACK  # not the pause of 60 s, or the node timeout of 30 s
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    for server in servers:
        eventually(lambda server=server: raw(server, "PING"))  # type: ignore[misc]
    all_answer(servers, FOREIGN if how == "taken" else None, "GET", "key")
