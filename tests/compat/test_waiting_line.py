"""The waiters of a process share their polls, and none depends on the one ahead. Tests move the clock."""

import asyncio
import ctypes
import threading
from concurrent.futures import wait

import pytest
import redis.asyncio

import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._redis.clients.patch_detection import Origin
from redbolt.compat.redis_py import _waiting, _waiting_line
from tests.support.clients import eventually, raw
from tests.support.crowds import CREDENTIALS, LONG, TIMEOUT, add_user

SLEEP = 100


@pytest.fixture(autouse=True)
def overrides_share_polls():
    """The tests' locks override ``do_acquire`` only to observe it. ``undo()`` lets overrides count again."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_waiting, "origin_of", lambda method: Origin.LIBRARY)
        yield patch


@pytest.fixture
def pass_time(api, clock):
    """A function that moves the clock, and wakes the threads. Unlike tasks, they would not notice at once."""

    def move(seconds):
        clock(seconds)
        if api == "threads":
            for line in list(_waiting_line._lines.values()):
                for waiter in list(line.waiters):
                    waiter.wake_event.wake()

    return move


def sleepers():
    """The number of followers that sleep, with no poll due or unanswered."""
    lines = list(_waiting_line._lines.values())
    return sum(len(line.sleepers) for line in lines if line.poll_ns > now_ns() and not line._is_polling)


def start_first(callers, contenders, lock, **options):
    acquiring = callers.start(lock.acquire, **options)
    contenders.await_watcher()
    return acquiring


def start_followers(callers, locks, **options):
    before = sleepers()
    acquiring = [callers.start(lock.acquire, **options) for lock in locks]
    eventually(lambda: sleepers() == before + len(locks))
    return acquiring


def serve(contenders, acquiring):
    """Free the key for one waiter after another."""
    while acquiring:
        contenders.release()
        done, acquiring = wait(acquiring, TIMEOUT, "FIRST_COMPLETED")
        assert [future.result() for future in done] == [True]


@pytest.mark.every_case
@pytest.mark.parametrize("mode", ["install"])
def test_requests_do_not_grow_with_the_number_of_waiters(api, callers, client, contenders, pass_time):
    count = 100 if api == "tasks" else 7
    intervals = 3
    first = start_first(callers, contenders, callers.lock(client, sleep=SLEEP))
    followers = start_followers(callers, [callers.lock(client, sleep=SLEEP + n) for n in range(count)])

    before = contenders.calls("set")
    for _ in range(intervals):
        pass_time(SLEEP + count)
        eventually(lambda: sleepers() == count)
    polls = contenders.calls("set") - before
    assert intervals <= polls <= 2 * intervals

    before = contenders.calls("set")
    serve(contenders, [first, *followers])
    assert contenders.calls("set") - before <= 2 * (count + 1)
    assert not _waiting_line._lines


def test_follower_gives_up_at_its_timeout(callers, client, contenders):
    first = start_first(callers, contenders, callers.lock(client))
    line_mates = start_followers(callers, [callers.lock(client)])
    follower = callers.lock(client, sleep=0.01)
    assert callers.do(follower.acquire, blocking_timeout=0.05) is False
    serve(contenders, [first, *line_mates])


def test_follower_makes_its_last_attempt_if_the_lock_gets_another_timeout(
    callers, client, contenders, pass_time, watches
):
    first = start_first(callers, contenders, callers.lock(client))
    attempts = []

    def remove_timeout(acquired):
        attempts.append(acquired)
        lock.blocking_timeout = None

    lock = callers.lock(client, sleep=SLEEP, after_attempt=remove_timeout)
    lock.blocking_timeout = 1.5 * SLEEP
    followers = [callers.start(lock.acquire)]
    eventually(lambda: len(watches) == 2 and watches[1]._last_poll_ns)
    pass_time(SLEEP / 2)
    followers += start_followers(callers, [callers.lock(client)])  # its refusal postpones the shared poll
    pass_time(SLEEP / 2)
    eventually(lambda: len(attempts) == 2)
    serve(contenders, [first, *followers])


def test_follower_makes_no_shared_poll_in_its_last_sleep(callers, client, contenders, pass_time, watches):
    """The library would give up at the refusal, up to a whole sleep too early."""
    first = start_first(callers, contenders, callers.lock(client))
    attempts = []
    lock = callers.lock(client, sleep=10 * SLEEP, after_attempt=attempts.append)
    patient = callers.start(lock.acquire, blocking_timeout=11 * SLEEP)
    eventually(lambda: len(watches) == 2 and watches[1]._place.line.poll_ns < now_ns() + 10 * SLEEP * 10**9)
    polls = []
    eager = callers.start(callers.lock(client, sleep=SLEEP, after_attempt=polls.append).acquire)
    eventually(lambda: len(watches) == 3 and watches[2]._place in watches[2]._place.line.sleepers)

    pass_time(1.5 * SLEEP)
    eventually(lambda: len(attempts) + len(polls) > 2)
    assert attempts == [False]
    serve(contenders, [first, patient, eager])


def test_polls_slow_down_when_the_shortest_sleep_has_left(callers, client, contenders, watches):
    first = start_first(callers, contenders, callers.lock(client))
    followers = start_followers(callers, [callers.lock(client, sleep=SLEEP) for _ in range(2)])
    assert callers.do(callers.lock(client, sleep=0.01).acquire, blocking_timeout=0.05) is False
    eventually(lambda: watches[0]._place.line.poll_ns > now_ns() + SLEEP / 2 * 10**9)
    serve(contenders, [first, *followers])


def test_overridden_attempt_runs_at_each_sleep(
    callers, client, contenders, pass_time, watches, overrides_share_polls
):
    """It may check a flag for shutdown, or send a heartbeat."""
    overrides_share_polls.undo()
    first = start_first(callers, contenders, callers.lock(client))
    attempts = [[] for _ in range(4)]
    locks = [callers.lock(client, sleep=SLEEP, after_attempt=each.append) for each in attempts]
    followers = [callers.start(lock.acquire) for lock in locks]
    eventually(lambda: len(watches) == 1 + len(locks))
    pass_time(SLEEP)
    eventually(lambda: all(len(each) == 2 for each in attempts))
    serve(contenders, [first, *followers])


@pytest.mark.parametrize("mode", ["install"])
def test_library_lock_shares_polls(callers, client, contenders, overrides_share_polls):
    overrides_share_polls.undo()
    first = start_first(callers, contenders, callers.lock(client))
    followers = start_followers(callers, [client.lock("name", LONG, SLEEP, thread_local=False)])
    assert len(next(iter(_waiting_line._lines.values())).sleepers) == 1
    serve(contenders, [first, *followers])


@pytest.mark.parametrize("timeout", [None, float("inf"), 1e30])
def test_follower_is_woken_if_the_first_waiter_fails(callers, client, contenders, timeout):
    def fail(acquired):
        if acquired:
            raise KeyError

    first = start_first(callers, contenders, callers.lock(client, after_attempt=fail))
    [follower] = start_followers(callers, [callers.lock(client)], blocking_timeout=timeout)
    contenders.release()
    assert isinstance(first.exception(TIMEOUT), KeyError)
    serve(contenders, [follower])


@pytest.mark.parametrize("api", ["tasks"])
def test_all_followers_poll_if_the_attempts_ahead_hang(harness, callers, client, contenders, pass_time):
    may_send = asyncio.Event()
    may_send.set()
    hanging = []

    class HangingLock(harness.lock_class()):
        async def do_acquire(self, token):
            if not may_send.is_set():
                hanging.append(token)
                await may_send.wait()
            return await super().do_acquire(token)

    locks = [HangingLock(client, "name", LONG, SLEEP) for _ in range(20)]
    acquiring = [start_first(callers, contenders, locks[0]), *start_followers(callers, locks[1:])]
    may_send.clear()
    try:
        pass_time(SLEEP)
        eventually(lambda: len(hanging) == 2)
        pass_time(SLEEP)
        eventually(lambda: len(hanging) == len(locks))
    finally:
        harness.loop.call_soon_threadsafe(may_send.set)
        serve(contenders, acquiring)


@pytest.mark.parametrize("api", ["threads"])
def test_follower_receives_an_asynchronous_exception(callers, client, contenders, monkeypatch):
    """That is how Dramatiq enforces a time limit."""
    monkeypatch.setattr(_waiting_line, "MAX_WAIT_SLICE_NS", 10_000_000)
    threads = []
    first = start_first(callers, contenders, callers.lock(client))
    lock = callers.lock(client, after_attempt=lambda _: threads.append(threading.get_ident()))
    interrupted, last = start_followers(callers, [lock, callers.lock(client)])

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threads[0]), ctypes.py_object(KeyError))
    assert isinstance(interrupted.exception(TIMEOUT), KeyError)
    serve(contenders, [first, last])


def test_follower_polls_at_its_own_sleep_behind_a_longer_one(callers, client, contenders, pass_time):
    first = start_first(callers, contenders, callers.lock(client))
    followers = start_followers(callers, [callers.lock(client)])
    followers += start_followers(callers, [callers.lock(client, sleep=SLEEP)])
    before = contenders.calls("set")
    pass_time(SLEEP)
    eventually(lambda: contenders.calls("set") > before)
    serve(contenders, [first, *followers])


def test_each_follower_polls_without_tracking(callers, valkey, contenders, pass_time, request):
    add_user(valkey, "~*", "-client|tracking")
    request.addfinalizer(lambda: raw(valkey, "ACL", "DELUSER", "app"))
    client = callers.connect(valkey, **CREDENTIALS)
    attempts = [[] for _ in range(6)]
    locks = [callers.lock(client, sleep=SLEEP, after_attempt=each.append) for each in attempts]
    acquiring = [callers.start(lock.acquire) for lock in locks]
    try:
        eventually(lambda: sleepers() == len(locks) - 1)
        [line] = _waiting_line._lines.values()
        eventually(lambda: not line.shares_polls)
        pass_time(SLEEP)
        eventually(lambda: all(len(each) == 2 for each in attempts))
    finally:
        while wait(acquiring, 0.01).not_done:
            contenders.release()
            pass_time(SLEEP / 2)


@pytest.mark.parametrize("api", ["threads"])
@pytest.mark.parametrize("mode", ["install"])
def test_stopped_event_loop_holds_up_no_other_waiter(callers, client, contenders, valkey):
    lock = callers.lock(client)
    with asyncio.Runner() as stopped:
        loop_client = redis.asyncio.Redis.from_url(valkey.url, socket_timeout=LONG)
        task = stopped.get_loop().create_task(loop_client.lock("name", sleep=LONG).acquire())
        stopped.run(asyncio.to_thread(contenders.await_watcher))

        before = contenders.calls("set")
        acquiring = callers.start(lock.acquire)
        eventually(lambda: contenders.calls("set") > before)
        serve(contenders, [acquiring])

        task.cancel()
        stopped.run(asyncio.wait([task]))
        stopped.run(loop_client.aclose())
        stopped.run(redbolt.asyncio.close())


def test_first_waiter_leaves_its_line_if_it_stops_asking_the_server(
    api, harness, callers, client, contenders, overrides_share_polls
):
    """It no longer watches the key, so the waiters behind it would miss each release."""
    overrides_share_polls.undo()
    is_paused = threading.Event()

    class PausableLock(harness.lock_class()):
        def do_acquire(self, token):
            if not is_paused.is_set():
                return super().do_acquire(token)
            return asyncio.sleep(0, False) if api == "tasks" else False

    first = start_first(callers, contenders, PausableLock(client, "name", LONG, 0.05))
    try:
        is_paused.set()
        eventually(lambda: not _waiting_line._lines)
    finally:
        is_paused.clear()
        serve(contenders, [first])
