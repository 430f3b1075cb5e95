"""Engines, loops and queues are kept in weak collections. They may grow while a thread reads them."""

import asyncio
import weakref
from concurrent.futures import wait
from contextlib import ExitStack, closing, contextmanager

import pytest
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt._locks.redis.waiting import queue
from redbolt._redis.engine import engine_for, event_loop
from redbolt._redis.engine.cluster import cluster_of
from tests.support.scripted_node import ScriptedNode


@pytest.fixture
def addresses():
    """The addresses of two cluster servers, which get no requests."""
    with ScriptedNode() as first, ScriptedNode() as second:
        yield [("127.0.0.1", node.port) for node in (first, second)]


def cluster_url(address):
    return "cluster://{}:{}".format(*address)


@contextmanager
def grows_during_iteration(collection, add):
    """Call ``add()`` from within each iteration over a weak collection, as another thread might.

    A WeakSet grows only during every second iteration, so that a reader that retries can finish.
    """
    is_set = isinstance(collection, weakref.WeakSet)
    added, is_spared, is_adding = [], False, False

    class DeadReference(weakref.ref):
        def __call__(self):
            nonlocal is_spared, is_adding
            if is_adding:
                return
            if not is_spared:
                is_adding, size = True, len(collection.data)
                added.append(add())
                is_adding = False
                assert len(collection.data) != size
            is_spared = is_set and not is_spared

    reference = DeadReference(add)
    if is_set:
        collection.data.add(reference)
    else:
        collection.data[reference] = reference
    try:
        yield
    finally:
        (collection.data.remove if is_set else collection.data.pop)(reference)
    assert added, "the collection was not read"


def test_engines_follow_a_slot_move_while_another_lock_is_created(engine_kind, addresses):
    url = cluster_url(addresses[0])
    lock = redbolt.Lock(url, "moving", engine=engine_kind)
    cluster = cluster_of(lock._lock_engine.nodes[0])
    names = (f"name {number}" for number in range(100))

    with grows_during_iteration(cluster._engines, lambda: redbolt.Lock(url, next(names), engine=engine_kind)):
        cluster.assign_slot(key_slot(b"moving"), addresses[1])
    assert lock._lock_engine.inner.nodes == (cluster.shard_at(addresses[1]).node,)


def test_engine_follows_a_slot_that_moves_during_its_creation(engine_kind, addresses, background):
    first, second = addresses
    cluster = cluster_of(redbolt.Node.from_url(cluster_url(first)))
    moves = []

    def make(node):
        if not moves:
            moves.append(background.submit(cluster.assign_slot, key_slot(b"moving"), second))
            wait(moves, 0.1)  # the move finishes here only if no lock blocks it
        return engine_for((node,), engine_kind)

    engine = cluster.engine(b"moving", engine_kind, make)
    moves[0].result()
    assert engine.inner.nodes == (cluster.shard_at(second).node,)


def test_close_works_while_a_new_event_loop_is_registered():
    with ExitStack() as loops:

        def use_a_loop():
            loop = loops.enter_context(closing(asyncio.new_event_loop()))
            loop.run_until_complete(redbolt.asyncio.close())

        redbolt.close()  # prune old loops now, or their removal would cancel out the growth
        with grows_during_iteration(event_loop._loops, use_a_loop):
            redbolt.close()


def test_clock_can_be_advanced_while_a_queue_is_created(engine_kind, valkey, clock):
    engine = engine_for((redbolt.Node.from_url(valkey.url),), engine_kind)
    with grows_during_iteration(queue._queues, lambda: queue.Queue(engine)):
        clock(0)
