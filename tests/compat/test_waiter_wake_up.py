"""A waiter wakes up when the key is released. The polling intervals here are far longer than a test."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import redbolt
from redbolt.compat.redis_py import _waiting_line
from tests.compat.harness import Harness
from tests.compat.test_client_types import cluster_client
from tests.support.clients import eventually, raw
from tests.support.monitor import Monitor

LONG_SLEEP = 40


@pytest.mark.every_case
@pytest.mark.parametrize(
    "end", [("DEL", "name"), ("PEXPIRE", "name", 20), ("FLUSHALL",)], ids=lambda end: end[0]
)
@pytest.mark.heavy
def test_waiter_wakes_up_when_the_key_is_deleted_or_expires(harness, valkey, background, is_listening, end):
    raw(valkey, "SET", "name", "taken")
    lock = harness.redbolt_lock(harness.connect(valkey), "name", 50, sleep=LONG_SLEEP, thread_local=False)
    waiting = background.submit(lock.acquire)
    eventually(is_listening)
    raw(valkey, *end)
    assert waiting.result(10)
    assert not _waiting_line._lines
    lock.release()


@pytest.mark.heavy
def test_waiter_wakes_up_on_release_in_a_cluster(cluster, harness, background, is_listening):
    other = Harness("threads", "compat")
    holder = other.library_lock(cluster_client(other, cluster), "busy", 50)
    assert holder.acquire()
    lock = harness.redbolt_lock(
        cluster_client(harness, cluster), "busy", 50, sleep=LONG_SLEEP, thread_local=False
    )
    waiting = background.submit(lock.acquire)
    eventually(is_listening)
    holder.release()
    assert waiting.result(10)
    lock.release()
    other.close()


@pytest.mark.every_case
def test_one_waiter_of_a_process_is_woken_for_each_release(harness, valkey, is_listening):
    """Each of the six waiters may make two attempts, because a notification can be late. Waking all waiters
    at each release would cost 21 attempts.
    """
    raw(valkey, "SET", "name", "taken")
    client, lock_class, count = harness.connect(valkey), harness.lock_class(), 6

    def in_thread(number):
        with lock_class(client, "name", 50, LONG_SLEEP):
            pass

    async def in_task():
        async with lock_class(client, "name", 50, LONG_SLEEP):
            pass

    async def in_tasks():
        await asyncio.gather(*(in_task() for _ in range(count)))

    with ThreadPoolExecutor(count) as pool:
        runs = (
            [pool.submit(harness.resolve, in_tasks())]
            if harness.for_asyncio
            else [pool.submit(in_thread, n) for n in range(count)]
        )
        eventually(lambda: is_listening(count))
        before = raw(valkey, "INFO", "commandstats")["cmdstat_set"]["calls"]
        raw(valkey, "DEL", "name")
        for run in runs:
            run.result(20)
    assert raw(valkey, "INFO", "commandstats")["cmdstat_set"]["calls"] - before <= 2 * count


def test_waiter_without_tracking_permission_polls_and_logs_nothing(
    harness, valkey, background, caplog, request, watches
):
    raw(valkey, "ACL", "SETUSER", "app", "reset", "on", ">pw", "~*", "+@all", "-client|tracking")
    request.addfinalizer(lambda: raw(valkey, "ACL", "DELUSER", "app"))
    raw(valkey, "SET", "name", "taken")
    client = harness.connect(valkey, username="app", password="pw")
    lock = harness.redbolt_lock(client, "name", 50, sleep=0.02, blocking_timeout=20, thread_local=False)
    waiting = background.submit(lock.acquire)
    eventually(lambda: watches and watches[0]._must_poll)
    raw(valkey, "DEL", "name")
    assert waiting.result(10)
    assert caplog.messages == []


def test_a_patched_sleep_is_called(harness, valkey):
    raw(valkey, "SET", "name", "taken")
    lock = harness.redbolt_lock(harness.connect(valkey), "name", 50, sleep=LONG_SLEEP)
    target = "asyncio.sleep" if harness.for_asyncio else "time.sleep"
    with mock.patch(target, side_effect=lambda seconds: raw(valkey, "DEL", "name")) as sleep:
        assert lock.acquire()
    sleep.assert_called_once_with(LONG_SLEEP)


def test_waiter_polls_if_the_clock_is_patched(harness, valkey, monkeypatch):
    raw(valkey, "SET", "name", "taken", "PX", 100)
    real = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: real())
    with Monitor(valkey) as monitor:
        assert harness.redbolt_lock(harness.connect(valkey), "name", 50, sleep=0.01).acquire()
        assert "PTTL" not in str(monitor.seen())


def test_waiter_sleeps_between_attempts_if_a_subclass_overrides_do_acquire(harness, valkey):
    tries = []

    class CustomKeyLock(harness.lock_class()):
        def do_acquire(self, token):
            tries.append(token)
            return asyncio.sleep(0, False) if harness.for_asyncio else False

    assert not harness.resolve(
        CustomKeyLock(harness.connect(valkey), "name", sleep=0.05).acquire(blocking_timeout=0.12)
    )
    assert len(tries) <= 3


@pytest.mark.parametrize("api", ["tasks"])
def test_next_waiter_is_woken_if_the_first_is_cancelled(harness, valkey, is_listening):
    raw(valkey, "SET", "name", "taken")
    client, lock_class = harness.connect(valkey), harness.lock_class()

    async def main():
        tasks = []
        for count in (1, 2):
            tasks.append(asyncio.create_task(lock_class(client, "name", 50, LONG_SLEEP).acquire()))
            await asyncio.to_thread(eventually, lambda count=count: is_listening(count))
        tasks[0].cancel()
        raw(valkey, "DEL", "name")
        assert await asyncio.wait_for(tasks[1], 10)

    harness.resolve(main())
    redbolt.close()
