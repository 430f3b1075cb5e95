"""The simulation can drop connections silently, and detects released locks that stay held after a fault."""

import socket
from collections import Counter
from random import Random

import pytest

from tests.system.simulation import Violation, simulate_recovery
from tests.system.simulation.recovery import KINDS
from tests.system.simulation.sockets import Socket
from tests.system.simulation.world import Server, World

PING = b"*1\r\n$4\r\nPING\r\n"


def run_to_the_end(world):
    while world.next_ns() is not None:
        world.step()


def connect(server):
    connection = Socket(server.world, socket.AF_INET)
    connection.connect_ex(("127.0.0.1", server.port))
    run_to_the_end(server.world)
    return connection


def violations(kind, mutant):
    for seed in range(40):
        try:
            simulate_recovery(seed, mutant=mutant, kind=kind)
        except Violation as violation:
            yield str(violation)


def test_silently_lost_connection_drops_traffic_and_stays_open_while_new_ones_work():
    server = Server(World(Random(0)), 20_000, 1.0, True)
    lost = connect(server)
    lost.send(PING)
    server.lose_connections()
    new = connect(server)
    for connection in lost, new:
        connection.send(PING)
    run_to_the_end(server.world)
    assert server.commands == 1
    assert new.recv(100) == b"+PONG\r\n"

    lost.shutdown(socket.SHUT_WR)
    server.crash(loses_data=False)
    run_to_the_end(server.world)
    with pytest.raises(BlockingIOError):
        lost.recv(100)


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.parametrize("kind", KINDS)
def test_a_released_lock_is_free_soon_after_a_fault(kind):
    seen = sum((simulate_recovery(seed, kind=kind).seen for seed in range(2)), Counter())
    assert seen["silent loss"]
    assert seen["releases checked"]


@pytest.mark.slow
@pytest.mark.every_combination
@pytest.mark.parametrize("kind", KINDS)
def test_simulation_detects_a_release_that_is_not_retried(kind):
    assert any("still have a released token" in text for text in violations(kind, "release-sent-once"))
