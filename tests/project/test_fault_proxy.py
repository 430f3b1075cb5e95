"""The fault proxy: each fault does exactly what its name says, and can be cleared."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator

import pytest

from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, fd_count, raw, thread_count
from tests.support.proxy import Direction, FaultProxy
from tests.support.resp import OK, PONG, command, push, reply
from tests.support.timing_checks import timing_check

PING = command("PING")


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNodes() as nodes:
        yield nodes[0]


@pytest.fixture(autouse=True)
def _flush_node(node: LocalNode) -> None:
    raw(node, "FLUSHALL")


@pytest.fixture
def client(node_proxy: FaultProxy) -> Iterator[Client]:
    with Client(node_proxy) as client:
        assert client.ask("PING") == PONG
        yield client


def test_proxy_without_faults_forwards_all_traffic(
    node_proxy: FaultProxy, client: Client, node: LocalNode
) -> None:
    big = b"x" * 3_000_000
    assert raw(node_proxy, "SET", "name", big) in (True, b"OK")
    assert raw(node_proxy, "GET", "name") == big
    assert raw(node, "STRLEN", "name") == len(big)
    assert node_proxy.connections == 3
    # The proxy counts bytes only after forwarding them, so its counters can lag.
    eventually(lambda: min(node_proxy.bytes_up, node_proxy.bytes_down) > len(big))
    eventually(lambda: node_proxy.open_connections == 1)
    client.socket.shutdown(socket.SHUT_WR)
    assert client.read() == b""
    eventually(lambda: node_proxy.open_connections == 0)


def test_proxy_forwards_to_a_unix_socket_or_a_tcp_address(node: LocalNode) -> None:
    for upstream in (node.unix_path, (node.host, node.port)):
        with FaultProxy(upstream) as node_proxy:
            assert raw(node_proxy, "ECHO", "hello") == b"hello"


def test_proxy_has_the_password_of_its_node() -> None:
    with LocalNodes(password="a:b@c") as nodes, FaultProxy(nodes[0]) as node_proxy:
        assert raw(node_proxy, "PING")


def test_proxy_forwards_data_that_is_not_resp() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        with FaultProxy(server.getsockname()) as node_proxy, Client(node_proxy) as client:
            connection, _ = server.accept()
            with connection:
                client.socket.sendall(b"\x16\x03 hello")
                assert connection.recv(100) == b"\x16\x03 hello"
                connection.sendall(b"\x16\x03 world")
                assert client.read() == b"\x16\x03 world"


@pytest.mark.timing
def test_delay_adds_latency_in_either_direction(
    node_proxy: FaultProxy, client: Client, node: LocalNode
) -> None:
    for delay in ({"up": 0.05}, {"down": 0.05}):
        node_proxy.delay(**delay)
        start = time.monotonic()
        assert client.ask("PING") == PONG
        elapsed = time.monotonic() - start
        assert elapsed >= 0.05
        with timing_check():
            assert elapsed < 0.05 + 0.2 * SLACK
    start = time.monotonic()
    for _ in range(20):  # the delay adds latency and does not limit throughput
        client.socket.sendall(PING)
        time.sleep(0.001)
    received = b""
    while len(received) < 20 * len(PONG):
        received += client.read()
    with timing_check():
        assert time.monotonic() - start < 0.07 + 0.3 * SLACK
    node_proxy.clear_faults()
    start = time.monotonic()
    assert client.ask("PING") == PONG
    with timing_check():
        assert time.monotonic() - start < 0.05 * SLACK


def test_proxy_can_split_traffic_into_small_chunks(node_proxy: FaultProxy, client: Client) -> None:
    node_proxy.slice(2, 0.02 * SLACK, "down")
    assert client.ask("PING") == b"+P"
    assert [client.read() for _ in range(3)] == [b"ON", b"G\r", b"\n"]
    node_proxy.slice(3, 0.001, "up")
    client.socket.sendall(command("ECHO", "hello"))
    received = b""
    while not received.endswith(b"hello\r\n"):
        received += client.read()
    node_proxy.clear_faults()
    assert client.ask("PING") == PONG


@pytest.mark.parametrize("direction", ["up", "down", "both"])
def test_withheld_traffic_is_delivered_when_the_network_is_restored(
    node_proxy: FaultProxy, client: Client, node: LocalNode, direction: Direction
) -> None:
    node_proxy.hold(direction)
    client.socket.sendall(command("SET", "name", "value"))
    assert client.is_silent()
    assert raw(node, "EXISTS", "name") == (direction == "down")
    node_proxy.clear_faults()
    assert client.read() == OK
    assert client.ask("GET", "name") == reply("value")


@pytest.mark.parametrize("direction", ["up", "down", "both"])
def test_discarded_traffic_is_lost_and_restoring_the_network_resets_the_connection(
    node_proxy: FaultProxy, client: Client, node: LocalNode, direction: Direction
) -> None:
    node_proxy.blackhole(direction)
    client.socket.sendall(command("SET", "name", "value"))
    with Client(node_proxy) as other:
        other.socket.sendall(PING)
        assert client.is_silent()
        assert other.is_silent(0.01)
    assert raw(node, "EXISTS", "name") == (direction == "down")
    assert node_proxy.open_connections == 2
    node_proxy.clear_faults()
    assert client.is_reset()
    assert raw(node_proxy, "PING")
    eventually(lambda: node_proxy.open_connections == 0)


def test_drop_reply_executes_the_command_but_loses_its_reply(
    node_proxy: FaultProxy, client: Client, node: LocalNode
) -> None:
    node_proxy.drop_reply("set")
    assert client.ask("PING") == PONG
    client.socket.sendall(command("SET", "name", "value") + PING)
    assert client.is_silent()
    assert raw(node_proxy, "GET", "name") == b"value"
    assert node_proxy.replies_lost == 1
    node_proxy.clear_faults()
    assert client.is_reset()


def test_an_error_replaces_the_reply_of_an_executed_command(node_proxy: FaultProxy, client: Client) -> None:
    node_proxy.replace_reply("ERR Connection timed out", containing=b"OK")
    assert client.ask("PING") == PONG
    assert client.ask("SET", "name", "value") == b"-ERR Connection timed out\r\n"
    assert client.ask("GET", "name") == b"$5\r\nvalue\r\n"
    assert client.ask("LLEN", "name").startswith(b"-WRONGTYPE")
    assert (node_proxy.replies_lost, node_proxy.errors) == (1, {b"WRONGTYPE": 1})


def test_after_a_dropped_reply_the_connection_can_continue_or_be_reset(
    node_proxy: FaultProxy, client: Client, node: LocalNode
) -> None:
    node_proxy.drop_reply(then="pass")
    client.socket.sendall(command("SET", "name", "value"))
    assert client.ask("GET", "name") == reply("value")
    node_proxy.drop_reply(then="reset")
    client.socket.sendall(command("SET", "name", "other"))
    assert client.is_reset()
    assert raw(node, "GET", "name") == b"other"


def test_drop_reply_does_not_drop_push_messages(node_proxy: FaultProxy, node: LocalNode) -> None:
    with Client(node_proxy) as client:
        client.ask("HELLO", 3)
        client.ask("CLIENT", "TRACKING", "ON")
        client.ask("GET", "name")
        node_proxy.drop_reply()
        raw(node, "SET", "name", "value")
        assert client.read() == push("invalidate", ["name"])
        client.socket.sendall(PING)
        assert client.is_silent()


@pytest.mark.parametrize("keep", range(1, len(b"$5\r\nvalue\r\n")))
def test_proxy_can_reset_the_connection_in_the_middle_of_a_reply(
    node_proxy: FaultProxy, client: Client, keep: int
) -> None:
    client.ask("SET", "name", "value")
    node_proxy.truncate_reply(keep, "GET")
    assert client.ask("GET", "name") == b"$5\r\nvalue\r\n"[:keep]
    assert client.is_reset()


def test_reset_connections_drops_open_connections_but_accepts_new_ones(
    node_proxy: FaultProxy, client: Client, node: LocalNode
) -> None:
    node_proxy.reset_connections()
    assert client.is_reset()
    assert node_proxy.open_connections == 0
    assert raw(node_proxy, "PING")


@pytest.mark.parametrize("restore", [FaultProxy.accept, FaultProxy.clear_faults])
def test_refuse_rejects_new_connections_but_keeps_open_ones(
    node_proxy: FaultProxy, client: Client, restore: Callable[[FaultProxy], None]
) -> None:
    url = node_proxy.url
    node_proxy.refuse()
    node_proxy.refuse()
    with pytest.raises(ConnectionRefusedError):
        Client(node_proxy)
    assert client.ask("PING") == PONG
    restore(node_proxy)
    assert raw(url, "PING")


def test_proxy_closes_connections_to_a_killed_server_and_works_after_its_restart() -> None:
    with LocalNodes() as nodes, FaultProxy(nodes[0]) as node_proxy:
        with Client(node_proxy) as client:
            assert client.ask("PING") == PONG
            nodes[0].kill()
            with pytest.raises(OSError), Client(node_proxy) as other:
                other.socket.sendall(PING)
                assert other.read()
            try:
                assert client.read() == b""
            except ConnectionResetError:
                pass
        nodes[0].start()
        assert raw(node_proxy, "PING")


def test_a_closed_proxy_leaves_no_threads_or_file_descriptors(node: LocalNode) -> None:
    fds, threads = fd_count(), thread_count()
    with FaultProxy(node) as node_proxy:
        clients = [Client(node_proxy) for _ in range(5)]
        assert clients[0].ask("PING") == PONG
        node_proxy.blackhole()
        clients[1].socket.sendall(PING)
        clients[2].socket.close()
        node_proxy.refuse()
        raw(node, "PING")
    for client in clients:
        client.socket.close()
    with pytest.raises(RuntimeError, match="closed"):
        node_proxy.clear_faults()
    assert fd_count() == fds
    eventually(lambda: thread_count() <= threads, what="the threads have ended")
