"""A waiter wakes when the key is released. The pauses here are far longer than a test."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import redbolt
from redbolt.compat.redis_py import _waiting
from tests.compat.sides import Side
from tests.compat.test_client_shapes import cluster, cluster_client  # noqa: F401
from tests.support.clients import eventually, raw
from tests.support.monitor import Monitor

LONG = 40


def waiters():
    return [waiter for line in list(_waiting._wait_queues.values()) for waiter in line]


def is_listening(count=1):
    found = waiters()
    return len(found) == count and found[0]._is_tracked


@pytest.mark.every_case
@pytest.mark.parametrize(
    "end", [("DEL", "name"), ("PEXPIRE", "name", 20), ("FLUSHALL",)], ids=lambda end: end[0]
)
def test_the_pause_ends_with_the_key(side, valkey, background, end):
    raw(valkey, "SET", "name", "taken")
    lock = side.ours(side.connect(valkey), "name", 50, sleep=LONG, thread_local=False)
    waiting = background.submit(lock.acquire)
    eventually(is_listening)
    raw(valkey, *end)
    assert waiting.result(10)
    assert waiters() == []
    lock.release()


def test_the_pause_ends_in_a_cluster(cluster, side, background):  # noqa: F811
    other = Side("threads", "compat")
    holder = other.theirs(cluster_client(other, cluster), "busy", 50)
    assert holder.acquire()
    lock = side.ours(cluster_client(side, cluster), "busy", 50, sleep=LONG, thread_local=False)
    waiting = background.submit(lock.acquire)
    eventually(is_listening)
    holder.release()
    assert waiting.result(10)
    lock.release()
    other.close()


@pytest.mark.every_case
def test_one_waiter_of_a_process_is_woken_for_each_release(side, valkey):
    """A late report may cost a second attempt. If all were woken, six waiters would make 21."""
    raw(valkey, "SET", "name", "taken")
    client, lock_class, count = side.connect(valkey), side.lock_class(), 6

    def in_thread(number):
        with lock_class(client, "name", 50, LONG):
            pass

    async def in_task():
        async with lock_class(client, "name", 50, LONG):
            pass

    async def in_tasks():
        await asyncio.gather(*(in_task() for _ in range(count)))

    with ThreadPoolExecutor(count) as pool:
        runs = (
            [pool.submit(side.do, in_tasks())]
            if side.for_asyncio
            else [pool.submit(in_thread, n) for n in range(count)]
        )
        eventually(lambda: is_listening(count))
        before = raw(valkey, "INFO", "commandstats")["cmdstat_set"]["calls"]
        raw(valkey, "DEL", "name")
        for run in runs:
            run.result(20)
    assert raw(valkey, "INFO", "commandstats")["cmdstat_set"]["calls"] - before <= 2 * count


def test_without_the_right_to_track_it_polls_in_silence(side, valkey, background, caplog, request):
    raw(valkey, "ACL", "SETUSER", "app", "reset", "on", ">pw", "~*", "+@all", "-client|tracking")
    request.addfinalizer(lambda: raw(valkey, "ACL", "DELUSER", "app"))
    raw(valkey, "SET", "name", "taken")
    client = side.connect(valkey, username="app", password="pw")
    lock = side.ours(client, "name", 50, sleep=0.02, blocking_timeout=20, thread_local=False)
    waiting = background.submit(lock.acquire)
    eventually(lambda: waiters() and waiters()[0]._must_poll)
    raw(valkey, "DEL", "name")
    assert waiting.result(10)
    assert caplog.messages == []


def test_a_patched_sleep_is_called(side, valkey):
    raw(valkey, "SET", "name", "taken")
    lock = side.ours(side.connect(valkey), "name", 50, sleep=LONG)
    target = "asyncio.sleep" if side.for_asyncio else "time.sleep"
    with mock.patch(target, side_effect=lambda seconds: raw(valkey, "DEL", "name")) as sleep:
        assert lock.acquire()
    sleep.assert_called_once_with(LONG)


def test_it_polls_under_a_patched_clock(side, valkey, monkeypatch):
    raw(valkey, "SET", "name", "taken", "PX", 100)
    real = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: real())
    with Monitor(valkey) as monitor:
        assert side.ours(side.connect(valkey), "name", 50, sleep=0.01).acquire()
        assert "PTTL" not in str(monitor.seen())


def test_a_subclass_with_its_own_key_does_not_spin(side, valkey):
    tries = []

    class Own(side.lock_class()):
        def do_acquire(self, token):
            tries.append(token)
            return asyncio.sleep(0, False) if side.for_asyncio else False

    assert not side.do(Own(side.connect(valkey), "name", sleep=0.05).acquire(blocking_timeout=0.12))
    assert len(tries) <= 3


@pytest.mark.parametrize("api", ["tasks"])
def test_a_cancelled_waiter_leaves_its_place_to_the_next(side, valkey):
    raw(valkey, "SET", "name", "taken")
    client, lock_class = side.connect(valkey), side.lock_class()

    async def main():
        tasks = []
        for count in (1, 2):
            tasks.append(asyncio.create_task(lock_class(client, "name", 50, LONG).acquire()))
            await asyncio.to_thread(eventually, lambda count=count: is_listening(count))
        tasks[0].cancel()
        raw(valkey, "DEL", "name")
        assert await asyncio.wait_for(tasks[1], 10)

    side.do(main())
    redbolt.close()
