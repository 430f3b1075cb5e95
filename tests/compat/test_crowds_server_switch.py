"""A kept subscription does not stay on a server that the other connections have left, and waiters survive its
replacement.
"""

import pytest

from redbolt.compat.redis_py._queue_entry import QueueEntry
from tests.support.clients import eventually, raw
from tests.support.crowds import TIMEOUT, Contenders
from tests.support.proxy import FaultProxy


def subscriptions(server):
    return raw(server, "PUBSUB", "CHANNELS")


@pytest.mark.usefixtures("crowded")
def test_subscription_follows_a_proxy_to_another_server(callers, valkeys, clock, monkeypatch):
    monkeypatch.setattr("redbolt._redis.engine.listener._MAX_SILENCE_NS", 60 * 10**9)
    old, new = valkeys[:2]
    with FaultProxy(old) as proxy, Contenders(old) as before, Contenders(new) as after:
        lock = callers.lock(callers.connect(proxy))
        acquiring = callers.start(lock.acquire)
        before.await_join()
        before.release()
        assert acquiring.result(TIMEOUT)
        callers.do(lock.release)
        before.await_quit()

        proxy.redirect(new)
        raw(old, "CLIENT", "KILL", "TYPE", "normal")
        assert subscriptions(old)
        clock(61)

        acquiring = callers.start(lock.acquire)
        eventually(lambda: subscriptions(new))
        after.release()
        assert acquiring.result(TIMEOUT)
        callers.do(lock.release)


@pytest.mark.usefixtures("crowded")
def test_dispatcher_that_is_replaced_during_a_join_fails_no_acquire(callers, valkey, monkeypatch, watches):
    join = QueueEntry.join
    joins = []

    def join_and_retire(entry, crowd):
        status = yield from join(entry, crowd)
        [watch] = watches
        watch._listener.dispatcher.retire()
        joins.append(status)
        return status

    with Contenders(valkey) as contenders:
        lock = callers.lock(callers.connect(valkey))
        acquiring = callers.start(lock.acquire)
        contenders.await_join()
        contenders.release()
        assert acquiring.result(TIMEOUT)
        callers.do(lock.release)
        contenders.await_quit()

        # The dispatcher is subscribed now, so the next waiter joins before it tracks the key.
        monkeypatch.setattr(QueueEntry, "join", join_and_retire)
        contenders.acquire()
        acquiring = callers.start(lock.acquire)
        eventually(lambda: joins)
        contenders.release()
        assert acquiring.result(TIMEOUT)
        callers.do(lock.release)


@pytest.mark.parametrize("api", ["threads"])
def test_waiter_tracks_its_key_on_a_new_dispatcher_that_is_already_connected(callers, valkey, watches):
    with Contenders(valkey) as contenders, Contenders(valkey, "other") as others:
        client = callers.connect(valkey)
        lock = callers.lock(client)
        acquiring = callers.start(lock.acquire)
        contenders.await_watcher()
        [watch] = watches
        eventually(lambda: watch._is_tracked)

        # Replace the dispatcher, and let its waiter notice that only after another has connected.
        old = watch._listener.dispatcher
        del old._dispatchers["compat"]
        other = callers.lock(client, "other")
        acquiring_other = callers.start(other.acquire)
        eventually(lambda: contenders.client.info("stats")["tracking_total_keys"] == 2)
        others.release()
        assert acquiring_other.result(TIMEOUT)
        old.retire()
        eventually(lambda: watch._listener is not None and watch._listener.dispatcher is not old)

        contenders.release()
        assert acquiring.result(TIMEOUT)
        callers.do(lock.release)
        callers.do(other.release)
