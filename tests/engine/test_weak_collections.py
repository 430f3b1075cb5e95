"""Engines, loops and queues are kept in weak collections. One thread adds to them while another reads."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from itertools import cycle

import pytest
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt._engine import engine_for
from redbolt._engine.cluster import cluster_of
from redbolt._waiting.queue import Queue
from tests.support.scripted import ScriptedNode

pytestmark = pytest.mark.usefixtures("quick_switches")
MANY, ROUNDS = 500, 5


@pytest.fixture
def addresses():
    """Those of two servers of a cluster. They get no request."""
    with ScriptedNode() as first, ScriptedNode() as second:
        yield [("127.0.0.1", node.port) for node in (first, second)]


def cluster_url(address):
    return "cluster://{}:{}".format(*address)


def repeat_during(step, work):
    """Call ``step()`` again and again while another thread runs ``work()``."""
    with ThreadPoolExecutor(1) as thread:
        for _ in range(ROUNDS):
            running = thread.submit(work)
            while not running.done():
                step()
            running.result()


def test_engines_follow_their_slot_while_another_thread_makes_locks(engine_kind, addresses):
    url = cluster_url(addresses[0])
    lock = redbolt.Lock(url, "moving", engine=engine_kind)
    cluster = cluster_of(redbolt.Node.from_url(url))
    targets = cycle(addresses)

    def move():
        cluster.learn(key_slot(b"moving"), address := next(targets))
        assert lock._lock_engine.inner.nodes == (cluster.shard_at(address).node,)

    repeat_during(move, lambda: [redbolt.Lock(url, f"name {n}", engine=engine_kind) for n in range(MANY)])


def test_an_engine_follows_a_slot_that_moves_while_it_is_made(engine_kind, addresses, background):
    first, second = addresses
    cluster = cluster_of(redbolt.Node.from_url(cluster_url(first)))
    moves = []

    def make(node):
        if not moves:
            moves.append(background.submit(cluster.learn, key_slot(b"moving"), second))
            wait(moves, 0.1)  # it ends only if nothing holds it back
        return engine_for((node,), engine_kind)

    engine = cluster.engine(b"moving", engine_kind, make)
    moves[0].result()
    assert engine.inner.nodes == (cluster.shard_at(second).node,)


def test_close_works_while_another_thread_begins_to_use_a_loop():
    def use_loops():
        with ExitStack() as stack:
            for _ in range(50):
                loop = stack.enter_context(closing(asyncio.new_event_loop()))
                loop.run_until_complete(redbolt.asyncio.close())

    repeat_during(redbolt.close, use_loops)


def test_the_clock_can_be_moved_while_another_thread_begins_to_wait(engine_kind, valkey, clock):
    engine = engine_for((redbolt.Node.from_url(valkey.url),), engine_kind)
    repeat_during(lambda: clock(0), lambda: [Queue(engine) for _ in range(MANY)])
