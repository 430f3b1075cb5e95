"""``with`` blocks on a hot lock, entered after waiting behind other processes."""

import threading

import pytest

import redbolt
from redbolt import LockLost, LockTimeout
from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting.server_queue import keys_of_queue
from redbolt._redis.protocol.commands import QUEUE_QUIT
from tests.support.clients import eventually, raw
from tests.support.python_calls import python_calls
from tests.support.requests import InBackground


class Contender:
    """Simulates another process that holds the lock and is first in its queue."""

    def __init__(self, server, name, engine=None):
        self.server, self.name, self.keys = server, name, keys_of_queue(name.encode())
        raw(server, "SET", name, "contender", "PX", 60_000)
        raw(server, "ZADD", self.keys[0], 1, "contender")
        redbolt.Lock(server.url, name, engine=engine)._wait_queue.note_contention(now_ns())

    def release_when_waited_for(self):
        def release():
            eventually(
                lambda: (
                    raw(self.server, "PUBSUB", "CHANNELS") and raw(self.server, "ZCARD", self.keys[0]) > 1
                ),
                20,
            )
            raw(self.server, "EVAL", QUEUE_QUIT.variants[1][1], 3, self.name, *self.keys, "quit", "contender")

        return InBackground(release)

    def expect_no_keys(self):
        eventually(lambda: not raw(self.server, "EXISTS", self.name, *self.keys))


@pytest.fixture
def contender(valkey, request, monkeypatch):
    # Stay hot even on a slow machine.
    monkeypatch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60_000_000_000)
    return Contender(valkey, request.node.name)


def test_hot_lock_is_granted_with_a_full_lease(valkey, contender):
    contender.release_when_waited_for()
    with redbolt.Lock(valkey.url, contender.name) as lock:
        assert lock.left() > 15
        assert raw(valkey, "PTTL", contender.name) > 15_000
    contender.expect_no_keys()


@pytest.mark.parametrize("engine_kind", ["native"])
def test_contended_acquire_and_release_stay_within_the_python_call_budget(
    valkey, contender, engine_kind, monkeypatch
):
    """A worker wakes with cold CPU caches, so each call costs several times more than usual."""
    # Clear the cluster aliases that earlier tests have registered.
    monkeypatch.setattr("redbolt._locks.redis.operations.contended_fast_path.aliases", {})
    counts = []
    url = valkey.url
    for _ in range(4):  # the first iteration connects
        Contender(valkey, contender.name, engine_kind).release_when_waited_for()
        with python_calls() as names, redbolt.Lock(url, contender.name, engine=engine_kind):
            raw(url, "ZADD", contender.keys[0], 2**60, "next")
        raw(valkey, "DEL", *contender.keys)
        assert "Ticket.leave" in names
        counts.append(len(names) - names.count("_BoundExit.__self__"))  # `with` makes these calls
    assert min(counts) <= 49, " ".join(names)


@pytest.mark.parametrize("writes", [True, False])
def test_transaction_on_a_hot_lock_commits_and_leaves_the_queue(valkey, contender, writes):
    raw(valkey, "SET", "stock", 5)
    contender.release_when_waited_for()
    lock = redbolt.Lock(valkey.url, contender.name)
    with lock.transaction("stock") as tx:
        if writes:
            tx["stock"] = int(tx["stock"]) - 1
    assert raw(valkey, "GET", "stock") == (b"4" if writes else b"5")
    contender.expect_no_keys()


def test_transactions_share_cached_commands_only_for_identical_keys(valkey, contender):
    def commands(*keys):
        return redbolt.Lock(valkey.url, contender.name).transaction(*keys)._call.commands

    stock = commands("stock")
    assert commands("stock") is stock
    assert commands("stock") != commands("price")
    assert commands(redbolt.Field("stock", 1)) != commands(redbolt.Field("stock", 1.0))


def test_second_thread_waits_for_the_holder_of_a_hot_lock(valkey, contender):
    entered = threading.Event()

    def follow():
        with redbolt.Lock(valkey.url, contender.name):
            entered.set()

    contender.release_when_waited_for()
    with redbolt.Lock(valkey.url, contender.name) as lock:
        queue = lock._wait_queue
        following = InBackground(follow)
        eventually(lambda: queue.waiters)
        assert lock.held
        assert not entered.is_set()
    following.result()
    contender.expect_no_keys()


def test_loss_of_a_hot_lock_raises_lock_lost(valkey, contender):
    contender.release_when_waited_for()
    with pytest.raises(LockLost), redbolt.Lock(valkey.url, contender.name):
        raw(valkey, "DEL", contender.name)
    contender.expect_no_keys()


def test_wait_for_a_hot_lock_times_out_and_leaves_the_queue(valkey, contender):
    for block in (lambda lock: lock, lambda lock: lock.transaction("stock")):
        with (
            pytest.raises(LockTimeout),
            block(redbolt.Lock(valkey.url, contender.name, blocking_timeout=0.05)),
        ):
            raise AssertionError("this block must not run")
    eventually(lambda: raw(valkey, "ZRANGE", contender.keys[0], 0, -1) == [b"contender"])
