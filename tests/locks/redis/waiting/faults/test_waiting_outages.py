"""Waiting while connections and nodes fail."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import redbolt
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.waiting.faults.helpers import (
    MAX_WAKE_DELAY,
    TOLERANCE,
    HoldingProxies,
    HoldingProxy,
    parametrize,
)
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

# ---- connections and servers ----


def tracking_ids(server: HasAddress) -> list[str]:
    """The client IDs of the connections that track keys."""
    lines = raw(server, "CLIENT", "LIST").decode().splitlines()
    clients = [dict(part.partition("=")[::2] for part in line.split()) for line in lines]
    return [client["id"] for client in clients if "t" in client["flags"]]


def kill_tracking_connections(server: HasAddress) -> int:
    """Kill the connections that track keys, and return their number."""
    return sum(raw(server, "CLIENT", "KILL", "ID", number) for number in tracking_ids(server))


def test_waiter_tracks_again_after_its_connection_is_killed(any_deployment: Deployment) -> None:
    any_deployment.take()
    waiting = any_deployment.waiter()
    for _ in range(4):
        eventually(lambda: any(map(tracking_ids, any_deployment.servers)))
        ttl_query_count = stable_count(any_deployment.ttl_query_count)
        assert sum(kill_tracking_connections(server) for server in any_deployment.servers) >= 1
        eventually(
            lambda ttl_query_count=ttl_query_count: any_deployment.ttl_query_count() > ttl_query_count,
            what="the waiter listens for notifications again",
        )  # type: ignore[misc]
    freed = any_deployment.free()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


@pytest.mark.heavy
def test_release_is_noticed_if_the_tracking_connection_is_killed_with_it(any_deployment: Deployment) -> None:
    for number in range(10):
        any_deployment.take(token=f"token {number}")
        waiting = any_deployment.waiter()
        freed = time.monotonic()
        for server in any_deployment.servers:
            kills = [["CLIENT", "KILL", "ID", number] for number in tracking_ids(server)]
            with OtherClient([server]) as other_client:
                other_client.ask(["MULTI"], ["DEL", NAME], *kills, ["EXEC"])
        assert waiting.result().at - freed < MAX_WAKE_DELAY


@pytest.mark.timing
def test_repeatedly_killed_connections_cause_no_connect_storm_or_missed_deadline(
    any_deployment: Deployment,
) -> None:
    """The waiter does not flood the servers with connects, and keeps its deadline."""
    any_deployment.take()
    started = time.monotonic()
    waiting = any_deployment.waiter(blocking_timeout=0.7)
    before = [
        int(raw(server, "INFO", "stats")["total_connections_received"]) for server in any_deployment.servers
    ]
    count = 0
    while waiting.is_alive():
        for server in any_deployment.servers:
            kill_tracking_connections(server)
            count += 2  # allows for the test's own two connections
    try:
        outcome = waiting.result()
        assert not outcome.granted
    except redbolt.NodesUnavailable:  # the waiter's last attempt may fail, which is acceptable
        pass
    with timing_check():
        assert time.monotonic() - started < 0.7 + FAULT_TIMEOUT + 2 * TOLERANCE
    after = [
        int(raw(server, "INFO", "stats")["total_connections_received"]) for server in any_deployment.servers
    ]
    for old, new in zip(before, after, strict=True):
        killed = count / len(any_deployment.servers)
        with timing_check():
            assert new - old < 2.5 * killed + 400 * SLACK


def test_waiter_acquires_after_the_servers_restart_empty(
    any_deployment: Deployment, nodes: LocalNodes
) -> None:
    """The waiter finds out without a notification that the key is gone."""
    any_deployment.take()
    waiting = any_deployment.waiter(
        any_deployment.lock(sleep=0.1)
    )  # ``sleep`` caps the backoff while notifications are unavailable
    for node in list(nodes)[: len(any_deployment.servers)]:
        node.kill()
        node.start(empty=True)
    started = time.monotonic()
    outcome = waiting.result()
    assert outcome.granted
    assert outcome.at - started < 2 * MAX_WAKE_DELAY


@pytest.mark.timing
@parametrize("lock_type", ["Lock", "ReentrantLock"], indirect=True)
@parametrize("how", ["pause", "kill"])
def test_an_unreachable_server_does_not_extend_the_blocking_timeout(
    any_deployment: Deployment, nodes: LocalNodes, how: str
) -> None:
    any_deployment.take(ttl_ms=60_000)
    waiting = any_deployment.waiter(any_deployment.lock(node_timeout=FAULT_TIMEOUT), blocking_timeout=0.4)
    getattr(nodes[0], how)()
    try:
        outcome = waiting.result()
        took = outcome.took
        assert not outcome.granted
    except redbolt.NodesUnavailable:
        took = 0.4
    with timing_check():
        assert took < 0.4 + FAULT_TIMEOUT + TOLERANCE


# ---- many nodes ----


@pytest.fixture
def five_nodes(engine_kind: str, nodes: LocalNodes) -> Iterator[Deployment]:
    with Deployment("RedLock", engine_kind, list(nodes)) as deployment:
        yield deployment


def client_of_other_nodes(any_deployment: Deployment) -> OtherClient:
    """Another client, on all nodes but the one that has the queue."""
    return OtherClient(any_deployment.in_order()[1:])


def queue_node(any_deployment: Deployment) -> LocalNode:
    first = any_deployment.in_order()[0]
    assert isinstance(first, LocalNode)
    return first


@pytest.mark.timing
@parametrize("how", ["pause", "kill"])
def test_a_release_is_noticed_if_the_first_node_is_down_from_the_start(
    five_nodes: Deployment, how: str
) -> None:
    with client_of_other_nodes(five_nodes) as other_client:
        other_client.ask(["SET", NAME, "x", "PX", 20_000])
        getattr(queue_node(five_nodes), how)()
        waiting = InBackground(lambda: take_and_release(five_nodes.lock()))
        eventually(lambda: sum(command_calls(node, "PTTL") for node in five_nodes.in_order()[1:]) >= 2)
        time.sleep(0.2)
        assert waiting.is_alive()
        other_client.ask(["DEL", NAME])
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 5 * FAULT_TIMEOUT + TOLERANCE
    if how == "pause":
        queue_node(five_nodes).resume()


@pytest.mark.timing
@parametrize("how", ["pause", "kill"])
def test_a_release_is_noticed_after_two_nodes_fail(five_nodes: Deployment, how: str) -> None:
    """One of the failed nodes stores the queue."""
    five_nodes.take()
    waiting = five_nodes.waiter(five_nodes.lock(node_timeout=FAULT_TIMEOUT))
    first, second, *rest = five_nodes.in_order()
    for node in (first, second):
        getattr(node, how)()
    with OtherClient(rest) as other_client:
        other_client.ask(["DEL", NAME])
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 5 * FAULT_TIMEOUT + TOLERANCE
    for node in (first, second) * (how == "pause"):
        node.resume()


class PartialTracking:
    """Three nodes, of which the first does not support tracking."""

    def __init__(self, engine_kind: str, valkeys: LocalNodes) -> None:
        self._stack = ExitStack()
        self.no_tracking = self._stack.enter_context(LimitedServer(SERVER_LIMITATIONS["no CLIENT"][0]))
        servers = list(valkeys)[:2]
        self.proxies = [self._stack.enter_context(HoldingProxy(server)) for server in servers]
        urls = [self.no_tracking.node.url] + [
            proxy.url.replace("127.0.0.1", "localhost") for proxy in self.proxies
        ]
        self.deployment = self._stack.enter_context(Deployment("RedLock", engine_kind, servers, urls))

    def __enter__(self) -> PartialTracking:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def free(self) -> None:
        self.no_tracking.taken = False
        self.deployment.free()


@pytest.mark.timing
@parametrize("trigger", [b"HELLO", b"TRACKING", b"PTTL"])
def test_a_release_before_tracking_starts_is_noticed_if_one_node_lacks_tracking(
    engine_kind: str, valkeys: LocalNodes, trigger: bytes
) -> None:
    with PartialTracking(engine_kind, valkeys) as setup:
        any_deployment = setup.deployment
        any_deployment.take()
        # A refused attempt opens the command connections before the proxies start holding.
        assert not any_deployment.lock(node_timeout=2 * SLACK).acquire(blocking=False)
        for proxy in setup.proxies:
            proxy.hold_from(trigger)
        waiting = InBackground(lambda: take_and_release(any_deployment.lock()))
        try:  # this wait may fail: one proxy can hold back an attempt before the other is triggered
            eventually(
                lambda: all(proxy.is_holding for proxy in setup.proxies),
                what="the waiter's request to listen is held back",
            )
        finally:
            setup.free()
            for proxy in setup.proxies:
                proxy.clear_faults()
            freed = time.monotonic()
            outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < MAX_WAKE_DELAY


@pytest.mark.timing
def test_a_release_is_noticed_if_the_first_node_hangs_before_tracking_starts(
    engine_kind: str, nodes: LocalNodes
) -> None:
    """The first node's handshake stays blocked, so the waiter must act on the other nodes' reports."""
    with HoldingProxies("RedLock", engine_kind, list(nodes)) as holding:
        any_deployment = holding.deployment
        holding.warm_up()
        any_deployment.take()
        first = min(holding.proxies, key=lambda proxy: redbolt.Node.from_url(proxy.url).address)
        for proxy in holding.proxies:
            proxy.hold_from(b"HELLO")
        waiting = InBackground(lambda: take_and_release(any_deployment.lock()))
        eventually(
            lambda: sum(proxy.is_holding for proxy in holding.proxies) == 5,
            what="the waiter's request to listen is held back",
        )
        any_deployment.free()
        for proxy in holding.proxies:
            if proxy is not first:
                proxy.clear_faults()
        freed = time.monotonic()
        outcome = waiting.result()
        with timing_check():
            assert outcome.at - freed < 8 * FAULT_TIMEOUT + TOLERANCE
        first.clear_faults()


def test_waiter_acquires_once_a_quorum_is_free_despite_stale_tokens(five_nodes: Deployment) -> None:
    """The waiter makes no attempt while fewer than a quorum of nodes are free."""
    first, second, third, *rest = five_nodes.in_order()
    five_nodes.take()
    waiting = five_nodes.waiter()
    tries = stable_count(lambda: command_calls(first, "SET"))
    for node in second, third:
        raw(node, "DEL", NAME)
    ttl_query_count = five_nodes.ttl_query_count()
    eventually(lambda: five_nodes.ttl_query_count() > ttl_query_count)
    assert command_calls(first, "SET") == tries
    raw(rest[-1], "DEL", NAME)
    freed = time.monotonic()
    assert waiting.result().at - freed < MAX_WAKE_DELAY


@pytest.mark.slow
def test_waiter_does_not_flood_the_nodes_if_only_a_minority_is_free(five_nodes: Deployment) -> None:
    """The holder has three of five nodes. The waiter is refused, and does not flood the nodes."""
    for free in (five_nodes.in_order()[:2], five_nodes.in_order()[3:]):
        held = [node for node in five_nodes.servers if node not in free]
        with OtherClient(held) as holder:
            holder.ask(["SET", NAME, "x", "PX", 20_000])
            waiting = InBackground(lambda: take_and_release(five_nodes.lock()))
            time.sleep(1)
            assert waiting.is_alive()
            before = [command_calls(node, "SET", "PTTL", "EVALSHA", "EVAL") for node in five_nodes.servers]
            time.sleep(0.5)
            after = [command_calls(node, "SET", "PTTL", "EVALSHA", "EVAL") for node in five_nodes.servers]
            assert max(new - old for old, new in zip(before, after, strict=True)) <= 20
            assert waiting.is_alive()
            for node in free:  # the waiter's failed attempts leave no tokens on the free nodes
                eventually(lambda node=node: raw(node, "EXISTS", NAME) == 0)  # type: ignore[misc]
            holder.ask(["DEL", NAME])
            freed = time.monotonic()
            outcome = waiting.result()
            assert outcome.granted
            assert outcome.at - freed < 2 * MAX_WAKE_DELAY
            eventually(lambda: sum(raw(node, "EXISTS", NAME) for node in five_nodes.servers) == 0)


def test_waiter_survives_a_pause_of_the_majority_of_nodes(five_nodes: Deployment) -> None:
    """Three of five nodes are paused and resumed, and then the waiter acquires the lock."""
    five_nodes.take()
    waiting = five_nodes.waiter()
    paused = five_nodes.in_order()[:3]
    for node in paused:
        node.pause()  # type: ignore[attr-defined]
    time.sleep(0.3)
    assert waiting.is_alive()
    for node in paused:
        node.resume()  # type: ignore[attr-defined]
    freed = five_nodes.free()
    assert waiting.result().at - freed < 2 * MAX_WAKE_DELAY
