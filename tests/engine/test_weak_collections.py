"""Engines, loops and queues are kept in weak collections. They may grow while a thread reads them."""

import asyncio
import weakref
from concurrent.futures import wait
from contextlib import ExitStack, closing, contextmanager

import pytest
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt._engine import engine_for, event_loop
from redbolt._engine.cluster import cluster_of
from redbolt._waiting import queue
from tests.support.scripted import ScriptedNode


@pytest.fixture
def addresses():
    """Those of two servers of a cluster. They get no request."""
    with ScriptedNode() as first, ScriptedNode() as second:
        yield [("127.0.0.1", node.port) for node in (first, second)]


def cluster_url(address):
    return "cluster://{}:{}".format(*address)


@contextmanager
def growing(collection, add):
    """Call ``add()`` from within each iteration over a weak collection, as another thread might.

    A set is left alone in every second iteration, so that a reader that starts over can finish.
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


def test_engines_follow_their_slot_although_a_lock_is_made_meanwhile(engine_kind, addresses):
    url = cluster_url(addresses[0])
    lock = redbolt.Lock(url, "moving", engine=engine_kind)
    cluster = cluster_of(redbolt.Node.from_url(url))
    names = (f"name {number}" for number in range(100))

    with growing(cluster._engines, lambda: redbolt.Lock(url, next(names), engine=engine_kind)):
        cluster.assign_slot(key_slot(b"moving"), addresses[1])
    assert lock._lock_engine.inner.nodes == (cluster.shard_at(addresses[1]).node,)


def test_an_engine_follows_a_slot_that_moves_while_it_is_made(engine_kind, addresses, background):
    first, second = addresses
    cluster = cluster_of(redbolt.Node.from_url(cluster_url(first)))
    moves = []

    def make(node):
        if not moves:
            moves.append(background.submit(cluster.assign_slot, key_slot(b"moving"), second))
            wait(moves, 0.1)  # it ends only if nothing holds it back
        return engine_for((node,), engine_kind)

    engine = cluster.engine(b"moving", engine_kind, make)
    moves[0].result()
    assert engine.inner.nodes == (cluster.shard_at(second).node,)


def test_close_works_although_a_loop_is_first_used_meanwhile():
    with ExitStack() as loops:

        def use_a_loop():
            loop = loops.enter_context(closing(asyncio.new_event_loop()))
            loop.run_until_complete(redbolt.asyncio.close())

        redbolt.close()  # forgets the loops of earlier tests, whose removal would offset an addition
        with growing(event_loop._loops, use_a_loop):
            redbolt.close()


def test_the_clock_can_be_moved_although_a_queue_is_made_meanwhile(engine_kind, valkey, clock):
    engine = engine_for((redbolt.Node.from_url(valkey.url),), engine_kind)
    with growing(queue._queues, lambda: queue.Queue(engine)):
        clock(0)
