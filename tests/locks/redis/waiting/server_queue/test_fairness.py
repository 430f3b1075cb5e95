"""Every live waiter gets a turn, none sleeps while the lock is free, and idle waiters send few requests."""

import threading
import time
from contextlib import contextmanager
from functools import partial

import pytest

import redbolt
from redbolt.local import LocalSentinels
from tests.support.clients import SLACK, eventually, raw
from tests.support.contenders import QUEUED_LOCK_TYPES, WAIT_TIMEOUT, Contenders
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check

pytestmark = [pytest.mark.slow, pytest.mark.timing]
HOLD_TIME = 0.03 * SLACK


@pytest.fixture
def contenders(engine_kind, valkeys):
    with Contenders("threads", engine_kind, valkeys) as created:
        yield created


@contextmanager
def looping(contenders, count, **options):
    """Let ``count`` contenders acquire the lock in a loop. Yield the list of holders, in order."""
    turns, stop = [], threading.Event()

    def loop(contender):
        while not stop.is_set():
            with contender.lock:
                turns.append(contender)
                stop.wait(HOLD_TIME)

    queued = [contenders.new(**options) for _ in range(count)]
    loops = [InBackground(partial(loop, contender)) for contender in queued]
    try:
        eventually(lambda: len(set(turns)) == count)
        yield turns
    finally:
        stop.set()
        for thread in loops:
            thread.result()


def turns_waited(contender, turns):
    before = len(turns)
    contender.acquire().wait_until_held()
    waited = len(turns) - before
    contender.release()
    return waited


@contextmanager
def delayed_url(contenders):
    """Yield a URL of the server with 3 ms of added RTT."""
    with FaultProxy(contenders.server) as proxy:
        proxy.delay(up=0.003)
        yield proxy.url


@pytest.mark.parametrize(
    "lock_type", [lock_type for lock_type in QUEUED_LOCK_TYPES if lock_type != "RedLock"]
)
def test_waiter_with_added_rtt_is_not_starved_by_a_looping_holder(contenders, lock_type):
    contenders.lock_type = lock_type
    with delayed_url(contenders) as url, looping(contenders, 1) as turns:
        waited = turns_waited(contenders.new(url), turns)
        with timing_check():
            assert waited <= 21


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "WriteLock", "Semaphore"])
def test_a_waiter_outside_the_queue_gets_a_turn(contenders, lock_type, members):
    contenders.lock_type = lock_type
    with delayed_url(contenders) as url, looping(contenders, members) as turns:
        waited = turns_waited(contenders.new(url, waiting="tracking"), turns)
        with timing_check():
            assert waited <= 21 + members


def test_two_looping_processes_outside_the_queue_both_get_the_lock(contenders):
    with looping(contenders, 2, waiting="tracking") as turns:
        start = len(turns)
        eventually(lambda: len(turns) > start + 12)
        with timing_check():
            assert len(set(turns[start : start + 12])) == 2


@pytest.mark.parametrize("paused_index", range(3))
def test_waiter_acquires_promptly_although_one_node_is_unresponsive(contenders, paused_index):
    contenders.lock_type = "RedLock"
    holder, waiter = contenders.holder(), contenders.waiter(node_timeout=1)
    contenders.nodes[paused_index].pause()
    try:
        holder.release()
        released = time.monotonic()
        waiter.wait_until_held()
        with timing_check():
            assert time.monotonic() - released < 2 * SLACK
        waiter.release()
    finally:
        contenders.nodes[paused_index].resume()


@pytest.mark.parametrize("waiting", [None, "tracking"])
def test_waiter_follows_the_failover_from_a_frozen_primary(engine_kind, waiting):
    with LocalSentinels(replicas=1) as group:
        old = group.primary
        [replica] = [node for node in group.servers if node is not old]
        raw(old, "SET", "name", "other", "PX", 60_000)
        # Use a short node timeout: by default, an attempt on the frozen primary could block for 3 s.
        lock = redbolt.Lock(group.url, "name", 60, waiting=waiting, engine=engine_kind, node_timeout=0.5)
        waiter = InBackground(lambda: lock.acquire() and not lock.release())
        eventually(lambda: lock.waiting.reason != "not waited yet" and raw(replica, "EXISTS", "name"))
        old.pause()
        eventually(lambda: group.primary is replica, 20)
        raw(replica, "DEL", "name")
        released = time.monotonic()
        assert waiter.result()
        with timing_check():
            assert time.monotonic() - released < 2 * SLACK
        old.resume()
        redbolt.close()


def test_an_idle_process_sends_two_requests_a_second_at_most(engine_kind, valkey):
    """The bound is per lock name. It holds at any queue position, and for any number of waiting threads."""
    factories = {
        "Lock": redbolt.Lock,
        "Reentrant": redbolt.ReentrantLock,
        "Fair": redbolt.FairLock,
        "Semaphore": partial(redbolt.Semaphore, permits=1),
        "Write": lambda *arguments, **options: redbolt.ReadWriteLock(*arguments, **options).write,
    }

    def new(name, process):
        return factories[name](f"{valkey.url}?client_name={process}", name, timeout=600, engine=engine_kind)

    def wait(*arguments):
        with new(*arguments):
            pass

    holders = [new(name, "holder") for name in factories]
    assert all(holder.acquire() for holder in holders)
    raw(valkey, "SET", "Leader", "another", "PX", 600_000)
    standbys = [
        redbolt.leader(f"{valkey.url}?client_name={name}", "Leader", engine=engine_kind) for name in "ab"
    ]
    waiters = [InBackground(partial(wait, name, process)) for name in factories for process in "ab" * 5]
    eventually(lambda: raw(valkey, "LLEN", "redisson_lock_queue:{Fair}") == 10)
    with Monitor(valkey) as monitor:
        eventually(lambda: sum(argv == ("PTTL", "Lock") for argv in monitor.seen()), WAIT_TIMEOUT)
        eventually(lambda: sum(argv == ("PTTL", "Lock") for argv in monitor.seen()), WAIT_TIMEOUT)
    with Monitor(valkey) as monitor:
        started = time.monotonic()
        threading.Event().wait(4.5)  # the measurement window
        seen, took = [argv for argv in monitor.seen() if argv[0][0] != "."], time.monotonic() - started
    for standby in standbys:
        standby.close()
    eventually(lambda: not raw(valkey, "EXISTS", "redbolt_queue:{Leader}"))
    for holder in holders:
        holder.release()
    for waiter in waiters:
        waiter.result()
    for name in *factories, "Leader":
        # A fair lock sends a burst of three requests every 1.5 s, so the window may catch an extra burst.
        allowance = 3 if name == "Fair" else 0
        with timing_check():
            assert 0 < sum(name in argv for argv in seen) <= 2 * (2 * took + allowance), name
