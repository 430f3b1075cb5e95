"""The counter of round trips, checked with bare sockets."""

import socket

import pytest

from tests.support.round_trips import Network


@pytest.fixture
def network():
    with Network() as made:
        yield made


@pytest.fixture
def connect(network, valkey):
    address = "127.0.0.1", network.port_for(valkey.host, valkey.port)
    return lambda: network.enter_context(socket.create_connection(address))


def ping(*connections):
    for connection in connections:
        connection.sendall(b"PING\r\n")
    for connection in connections:
        assert connection.recv(100) == b"+PONG\r\n"


def test_connect_and_each_request_count_as_one_round_trip_each(network, connect):
    with network.counting() as count:
        connection = connect()
        ping(connection)
        ping(connection)
    assert count.round_trips == 3


def test_simultaneous_requests_count_as_one_round_trip(network, connect):
    with network.counting() as count:
        ping(connect(), connect(), connect())
    assert count.round_trips == 2


def test_a_reply_that_nobody_awaits_does_not_count(network, connect):
    connection = connect()
    ping(connection)
    with network.counting() as count:
        ping(connection)
        connection.sendall(b"PING\r\n")
        sum(range(2_000_000))
    assert count.round_trips == 1
