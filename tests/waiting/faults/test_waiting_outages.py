"""Waiting while connections and nodes fail."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, HasAddress, eventually, raw
from tests.support.deployments import (
    NAME,
    SERVER_LIMITATIONS,
    Deployment,
    LimitedServer,
    OtherClient,
    command_calls,
    stable_count,
    take_and_release,
)
from tests.support.faults import FAULT_TIMEOUT
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.waiting.faults.helpers import SOON, E, Front, Turnstile, only

# ---- connections and servers ----


def watches(server: HasAddress) -> list[str]:
    """The client IDs of the connections that track keys."""
    lines = raw(server, "CLIENT", "LIST").decode().splitlines()
    clients = [dict(part.partition("=")[::2] for part in line.split()) for line in lines]
    return [client["id"] for client in clients if "t" in client["flags"]]


def kill_watches(server: HasAddress) -> int:
    """Kill these connections; returns how many there were."""
    return sum(raw(server, "CLIENT", "KILL", "ID", number) for number in watches(server))


def test_a_connection_that_is_killed(anywhere: Deployment) -> None:
    anywhere.take()
    waiting = anywhere.waiter()
    for _ in range(4):
        eventually(lambda: any(map(watches, anywhere.servers)))
        ttl_query_count = stable_count(anywhere.ttl_query_count)
        assert sum(kill_watches(server) for server in anywhere.servers) >= 1
        eventually(
            lambda ttl_query_count=ttl_query_count: anywhere.ttl_query_count() > ttl_query_count,
            what="it listens again",
        )  # type: ignore[misc]
    freed = anywhere.free()
    assert waiting.result().at - freed < SOON


def test_a_connection_that_is_killed_just_after_the_release(anywhere: Deployment) -> None:
    for number in range(10):
        anywhere.take(token=f"token {number}")
        waiting = anywhere.waiter()
        freed = time.monotonic()
        for server in anywhere.servers:
            kills = [["CLIENT", "KILL", "ID", number] for number in watches(server)]
            with OtherClient([server]) as other_client:
                other_client.ask(["MULTI"], ["DEL", NAME], *kills, ["EXEC"])
        assert waiting.result().at - freed < SOON


@pytest.mark.timing
def test_connections_that_are_killed_all_the_time(anywhere: Deployment) -> None:
    """The waiter does not flood the servers with connects, and keeps its deadline."""
    anywhere.take()
    started = time.monotonic()
    waiting = anywhere.waiter(blocking_timeout=0.7)
    before = [int(raw(server, "INFO", "stats")["total_connections_received"]) for server in anywhere.servers]
    count = 0
    while waiting.is_alive():
        for server in anywhere.servers:
            kill_watches(server)
            count += 2  # the connections of this loop
    try:
        outcome = waiting.result()
        assert not outcome.granted
    except redbolt.NodesUnavailable:  # the last attempt failed
        pass
    with timing_check():
        assert time.monotonic() - started < 0.7 + FAULT_TIMEOUT + 2 * E
    after = [int(raw(server, "INFO", "stats")["total_connections_received"]) for server in anywhere.servers]
    for old, new in zip(before, after, strict=True):
        killed = count / len(anywhere.servers)
        with timing_check():
            assert new - old < 2.5 * killed + 400 * SLACK


def test_a_server_that_is_restarted(anywhere: Deployment, nodes: LocalNodes) -> None:
    """It is empty after that, and the waiter finds that out by itself."""
    anywhere.take()
    waiting = anywhere.waiter(
        anywhere.lock(sleep=0.1)
    )  # the longest pause between attempts while it cannot listen
    for node in list(nodes)[: len(anywhere.servers)]:
        node.kill()
        node.start(empty=True)
    started = time.monotonic()
    outcome = waiting.result()
    assert outcome.granted
    assert outcome.at - started < 2 * SOON


@pytest.mark.timing
@only("lock_type", ["Lock", "ReentrantLock"], indirect=True)
@only("how", ["pause", "kill"])
def test_an_unreachable_server_does_not_extend_the_blocking_timeout(
    anywhere: Deployment, nodes: LocalNodes, how: str
) -> None:
    anywhere.take(ttl_ms=60_000)
    waiting = anywhere.waiter(anywhere.lock(node_timeout=FAULT_TIMEOUT), blocking_timeout=0.4)
    getattr(nodes[0], how)()
    try:
        outcome = waiting.result()
        took = outcome.took
        assert not outcome.granted
    except redbolt.NodesUnavailable:
        took = 0.4
    with timing_check():
        assert took < 0.4 + FAULT_TIMEOUT + E


# ---- many nodes ----


@pytest.fixture
def five(engine_kind: str, nodes: LocalNodes) -> Iterator[Deployment]:
    with Deployment("RedLock", engine_kind, list(nodes)) as made:
        yield made


def others(anywhere: Deployment) -> OtherClient:
    """Another client, on all nodes but the one that has the queue."""
    return OtherClient(anywhere.in_order()[1:])


def first_of(anywhere: Deployment) -> LocalNode:
    first = anywhere.in_order()[0]
    assert isinstance(first, LocalNode)
    return first


@pytest.mark.timing
@only("how", ["pause", "kill"])
def test_a_release_is_noticed_if_the_first_node_is_down_from_the_start(five: Deployment, how: str) -> None:
    with others(five) as other_client:
        other_client.ask(["SET", NAME, "x", "PX", 20_000])
        getattr(first_of(five), how)()
        waiting = InBackground(lambda: take_and_release(five.lock()))
        eventually(lambda: sum(command_calls(node, "PTTL") for node in five.in_order()[1:]) >= 2)
        time.sleep(0.2)
        assert waiting.is_alive()
        other_client.ask(["DEL", NAME])
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 5 * FAULT_TIMEOUT + E
    if how == "pause":
        first_of(five).resume()


@pytest.mark.timing
@only("how", ["pause", "kill"])
def test_a_release_is_noticed_after_two_nodes_fail(five: Deployment, how: str) -> None:
    """The first of them has the queue."""
    five.take()
    waiting = five.waiter(five.lock(node_timeout=FAULT_TIMEOUT))
    first, second, *rest = five.in_order()
    for node in (first, second):
        getattr(node, how)()
    with OtherClient(rest) as other_client:
        other_client.ask(["DEL", NAME])
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 5 * FAULT_TIMEOUT + E
    for node in (first, second) * (how == "pause"):
        node.resume()


class Behind:
    """Two nodes behind a first one that does not support tracking."""

    def __init__(self, engine_kind: str, valkeys: LocalNodes) -> None:
        self._stack = ExitStack()
        self.deaf = self._stack.enter_context(LimitedServer(SERVER_LIMITATIONS["no CLIENT"][0]))
        servers = list(valkeys)[:2]
        self.doors = [self._stack.enter_context(Turnstile(server)) for server in servers]
        urls = [self.deaf.node.url] + [door.url.replace("127.0.0.1", "localhost") for door in self.doors]
        self.deployment = self._stack.enter_context(Deployment("RedLock", engine_kind, servers, urls))

    def __enter__(self) -> Behind:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def free(self) -> None:
        self.deaf.taken = False
        self.deployment.free()


@pytest.mark.timing
@only("word", [b"HELLO", b"TRACKING", b"PTTL"])
def test_a_release_before_tracking_starts_is_noticed_if_one_node_lacks_tracking(
    engine_kind: str, valkeys: LocalNodes, word: bytes
) -> None:
    with Behind(engine_kind, valkeys) as behind:
        anywhere = behind.deployment
        anywhere.take()
        assert not anywhere.lock(node_timeout=2 * SLACK).acquire(blocking=False)  # opens the connections
        for door in behind.doors:
            door.hold_from(word)
        waiting = InBackground(lambda: take_and_release(anywhere.lock()))
        try:  # a door that closes early also holds back an attempt, and then the other one is not reached
            eventually(lambda: all(door.holds for door in behind.doors), what="it is about to listen")
        finally:
            behind.free()
            for door in behind.doors:
                door.clear_faults()
            freed = time.monotonic()
            outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < SOON


@pytest.mark.timing
def test_a_release_is_noticed_if_the_first_node_hangs_before_tracking_starts(
    engine_kind: str, nodes: LocalNodes
) -> None:
    """The others have already reported that the key is free there."""
    with Front("RedLock", engine_kind, list(nodes)) as front:
        anywhere = front.deployment
        front.warm_up()
        anywhere.take()
        first = min(front.doors, key=lambda door: redbolt.Node.from_url(door.url).address)
        for door in front.doors:
            door.hold_from(b"HELLO")
        waiting = InBackground(lambda: take_and_release(anywhere.lock()))
        eventually(lambda: sum(door.holds for door in front.doors) == 5, what="it is about to listen")
        anywhere.free()
        for door in front.doors:
            if door is not first:
                door.clear_faults()
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 8 * FAULT_TIMEOUT + E
        first.clear_faults()


def test_a_quorum_that_becomes_free_is_taken_beside_a_stale_token(five: Deployment) -> None:
    """No attempt is made while fewer nodes are free."""
    first, second, third, *rest = five.in_order()
    five.take()
    waiting = five.waiter()
    tries = stable_count(lambda: command_calls(first, "SET"))
    for node in second, third:
        raw(node, "DEL", NAME)
    ttl_query_count = five.ttl_query_count()
    eventually(lambda: five.ttl_query_count() > ttl_query_count)
    assert command_calls(first, "SET") == tries
    raw(rest[-1], "DEL", NAME)
    freed = time.monotonic()
    assert waiting.result().at - freed < SOON


@pytest.mark.slow
def test_two_nodes_are_empty(five: Deployment) -> None:
    """The holder has three of five nodes. The waiter is refused, and does not flood the nodes."""
    for free in (five.in_order()[:2], five.in_order()[3:]):
        held = [node for node in five.servers if node not in free]
        with OtherClient(held) as holder:
            holder.ask(["SET", NAME, "x", "PX", 20_000])
            waiting = InBackground(lambda: take_and_release(five.lock()))
            time.sleep(1)
            assert waiting.is_alive()
            before = [command_calls(node, "SET", "PTTL", "EVALSHA", "EVAL") for node in five.servers]
            time.sleep(0.5)
            after = [command_calls(node, "SET", "PTTL", "EVALSHA", "EVAL") for node in five.servers]
            assert max(new - old for old, new in zip(before, after, strict=True)) <= 20
            assert waiting.is_alive()
            for node in free:  # attempts are undone at once
                eventually(lambda node=node: raw(node, "EXISTS", NAME) == 0)  # type: ignore[misc]
            holder.ask(["DEL", NAME])
            freed = time.monotonic()
            outcome = waiting.result()
            assert outcome.granted
            assert outcome.at - freed < 2 * SOON
            eventually(lambda: sum(raw(node, "EXISTS", NAME) for node in five.servers) == 0)


def test_too_few_nodes_are_left_to_listen_to(five: Deployment) -> None:
    """Three of five nodes are paused and resumed, and then the waiter acquires the lock."""
    five.take()
    waiting = five.waiter()
    gone = five.in_order()[:3]
    for node in gone:
        node.pause()  # type: ignore[attr-defined]
    time.sleep(0.3)
    assert waiting.is_alive()
    for node in gone:
        node.resume()  # type: ignore[attr-defined]
    freed = five.free()
    assert waiting.result().at - freed < 2 * SOON
