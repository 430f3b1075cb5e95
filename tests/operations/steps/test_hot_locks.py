"""The blocks of a thread that has waited behind other processes."""

import threading

import pytest

import redbolt
from redbolt import LockLost, LockTimeout
from redbolt._base.clock import now_ns
from redbolt._redis.commands import QUEUE_QUIT
from redbolt._waiting.server_queue import keys_of_queue
from tests.support.clients import eventually, raw
from tests.support.python_calls import python_calls
from tests.support.requests import InBackground


class Rival:
    """Another process, played by hand: it holds the lock, and is the first in its queue."""

    def __init__(self, server, name, engine=None):
        self.server, self.name, self.keys = server, name, keys_of_queue(name.encode())
        raw(server, "SET", name, "rival", "PX", 60_000)
        raw(server, "ZADD", self.keys[0], 1, "rival")
        redbolt.Lock(server.url, name, engine=engine)._wait_queue.note_contention(now_ns())

    def release_when_waited_for(self):
        def release():
            eventually(
                lambda: (
                    raw(self.server, "PUBSUB", "CHANNELS") and raw(self.server, "ZCARD", self.keys[0]) > 1
                ),
                20,
            )
            raw(self.server, "EVAL", QUEUE_QUIT.variants[1][1], 3, self.name, *self.keys, "quit", "rival")

        return InBackground(release)

    def nothing_is_left(self):
        eventually(lambda: not raw(self.server, "EXISTS", self.name, *self.keys))


@pytest.fixture
def rival(valkey, request, monkeypatch):
    monkeypatch.setattr("redbolt._waiting.queue.HOT_NS", 60_000_000_000)  # it stays hot on a slow machine
    return Rival(valkey, request.node.name)


def test_it_has_a_full_lease(valkey, rival):
    rival.release_when_waited_for()
    with redbolt.Lock(valkey.url, rival.name) as lock:
        assert lock.left() > 15
        assert raw(valkey, "PTTL", rival.name) > 15_000
    rival.nothing_is_left()


@pytest.mark.parametrize("engine_kind", ["native"])
def test_the_python_calls_of_a_turn(valkey, rival, engine_kind, monkeypatch):
    """A worker wakes with cold caches, so each call counts several times."""
    # Of the clusters of earlier tests.
    monkeypatch.setattr("redbolt._operations.contended_fast_path.aliases", {})
    counts = []
    url = valkey.url
    for _ in range(4):  # the first one connects
        Rival(valkey, rival.name, engine_kind).release_when_waited_for()
        with python_calls() as names, redbolt.Lock(url, rival.name, engine=engine_kind):
            raw(url, "ZADD", rival.keys[0], 2**60, "next")
        raw(valkey, "DEL", *rival.keys)
        assert "Ticket.leave" in names
        counts.append(len(names) - names.count("_BoundExit.__self__"))  # only Python 3.14 needs that
    assert min(counts) <= 49, " ".join(names)


@pytest.mark.parametrize("writes", [True, False])
def test_a_transaction(valkey, rival, writes):
    raw(valkey, "SET", "stock", 5)
    rival.release_when_waited_for()
    lock = redbolt.Lock(valkey.url, rival.name)
    with lock.transaction("stock") as tx:
        if writes:
            tx["stock"] = int(tx["stock"]) - 1
    assert raw(valkey, "GET", "stock") == (b"4" if writes else b"5")
    rival.nothing_is_left()


def test_transactions_share_their_checked_keys_only_if_those_are_the_same(valkey, rival):
    def commands(*keys):
        return redbolt.Lock(valkey.url, rival.name).transaction(*keys)._call.commands

    stock = commands("stock")
    assert commands("stock") is stock
    assert commands("stock") != commands("price")
    assert commands(redbolt.Field("stock", 1)) != commands(redbolt.Field("stock", 1.0))


def test_another_thread_waits_for_it(valkey, rival):
    entered = threading.Event()

    def follow():
        with redbolt.Lock(valkey.url, rival.name):
            entered.set()

    rival.release_when_waited_for()
    with redbolt.Lock(valkey.url, rival.name) as lock:
        queue = lock._wait_queue
        following = InBackground(follow)
        eventually(lambda: queue.waiters)
        assert lock.held
        assert not entered.is_set()
    following.result()
    rival.nothing_is_left()


def test_its_loss_is_reported(valkey, rival):
    rival.release_when_waited_for()
    with pytest.raises(LockLost), redbolt.Lock(valkey.url, rival.name):
        raw(valkey, "DEL", rival.name)
    rival.nothing_is_left()


def test_its_time_is_limited(valkey, rival):
    for block in (lambda lock: lock, lambda lock: lock.transaction("stock")):
        with pytest.raises(LockTimeout), block(redbolt.Lock(valkey.url, rival.name, blocking_timeout=0.05)):
            raise AssertionError("the block does not begin")
    eventually(lambda: raw(valkey, "ZRANGE", rival.keys[0], 0, -1) == [b"rival"])
