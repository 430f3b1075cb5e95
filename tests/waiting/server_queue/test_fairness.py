"""Every live waiter gets a turn, none sleeps beside a free lock, and an idle one sends little."""

import threading
import time
from contextlib import contextmanager
from functools import partial

import pytest

import redbolt
from redbolt.local import LocalSentinels
from tests.support.clients import SLACK, eventually, raw
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.rivals import LIMIT, TYPES, Rivals
from tests.support.time_checks import check_of_time

pytestmark = [pytest.mark.slow, pytest.mark.timing]
TURN = 0.03 * SLACK


@pytest.fixture
def rivals(engine_kind, valkeys):
    with Rivals("threads", engine_kind, valkeys) as made:
        yield made


@contextmanager
def looping(rivals, count, **options):
    """So many rivals take the lock again and again. Gives the list of their turns."""
    turns, over = [], threading.Event()

    def loop(rival):
        while not over.is_set():
            with rival.lock:
                turns.append(rival)
                over.wait(TURN)

    line = [rivals.new(**options) for _ in range(count)]
    loops = [InBackground(partial(loop, rival)) for rival in line]
    try:
        eventually(lambda: len(set(turns)) == count)
        yield turns
    finally:
        over.set()
        for one in loops:
            one.result()


def turns_waited(rival, turns):
    before = len(turns)
    rival.acquire().holds()
    waited = len(turns) - before
    rival.release()
    return waited


@contextmanager
def far(rivals):
    """The URL of the server, 3 ms away."""
    with FaultProxy(rivals.server) as proxy:
        proxy.delay(up=0.003)
        yield proxy.url


@pytest.mark.parametrize("lock_type", [one for one in TYPES if one != "RedLock"])
def test_a_far_waiter_gets_a_turn_behind_a_holder_that_loops(rivals, lock_type):
    rivals.lock_type = lock_type
    with far(rivals) as url, looping(rivals, 1) as turns:
        waited = turns_waited(rivals.new(url), turns)
        with check_of_time():
            assert waited <= 21


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "WriteLock", "Semaphore"])
def test_a_waiter_outside_the_queue_gets_a_turn(rivals, lock_type, members):
    rivals.lock_type = lock_type
    with far(rivals) as url, looping(rivals, members) as turns:
        waited = turns_waited(rivals.new(url, waiting="tracking"), turns)
        with check_of_time():
            assert waited <= 21 + members


def test_two_that_loop_outside_the_queue_take_turns(rivals):
    with looping(rivals, 2, waiting="tracking") as turns:
        start = len(turns)
        eventually(lambda: len(turns) > start + 12)
        with check_of_time():
            assert len(set(turns[start : start + 12])) == 2


@pytest.mark.parametrize("silent", range(3))
def test_a_silent_node_leaves_no_lock_unused(rivals, silent):
    rivals.lock_type = "RedLock"
    holder, waiter = rivals.holder(), rivals.waiter(node_timeout=1)
    rivals.nodes[silent].pause()
    try:
        holder.release()
        released = time.monotonic()
        waiter.holds()
        with check_of_time():
            assert time.monotonic() - released < 2 * SLACK
        waiter.release()
    finally:
        rivals.nodes[silent].resume()


@pytest.mark.parametrize("waiting", [None, "tracking"])
def test_a_waiter_leaves_a_primary_that_is_frozen(engine_kind, waiting):
    with LocalSentinels(replicas=1) as group:
        old = group.primary
        [replica] = [node for node in group.servers if node is not old]
        raw(old, "SET", "name", "other", "PX", 60_000)
        # An attempt that is under way to the old primary lasts its node timeout, by default up to 3 s.
        lock = redbolt.Lock(group.url, "name", 60, waiting=waiting, engine=engine_kind, node_timeout=0.5)
        waiter = InBackground(lambda: lock.acquire() and not lock.release())
        eventually(lambda: lock.waiting.reason != "not waited yet" and raw(replica, "EXISTS", "name"))
        old.pause()
        eventually(lambda: group.primary is replica, 20)
        raw(replica, "DEL", "name")
        released = time.monotonic()
        assert waiter.result()
        with check_of_time():
            assert time.monotonic() - released < 2 * SLACK
        old.resume()
        redbolt.close()


def test_an_idle_process_sends_two_requests_a_second_at_most(engine_kind, valkey):
    """For each name, as the first in the queue and behind it, however many of its threads wait."""
    makers = {
        "Lock": redbolt.Lock,
        "Reentrant": redbolt.ReentrantLock,
        "Fair": redbolt.FairLock,
        "Semaphore": partial(redbolt.Semaphore, permits=1),
        "Write": lambda *arguments, **options: redbolt.ReadWriteLock(*arguments, **options).write,
    }

    def new(name, process):
        return makers[name](f"{valkey.url}?client_name={process}", name, timeout=600, engine=engine_kind)

    def wait(*who):
        with new(*who):
            pass

    holders = [new(name, "holder") for name in makers]
    assert all(holder.acquire() for holder in holders)
    raw(valkey, "SET", "Leader", "another", "PX", 600_000)
    standbys = [
        redbolt.leader(f"{valkey.url}?client_name={name}", "Leader", engine=engine_kind) for name in "ab"
    ]
    waiters = [InBackground(partial(wait, name, process)) for name in makers for process in "ab" * 5]
    eventually(lambda: raw(valkey, "LLEN", "redisson_lock_queue:{Fair}") == 10)
    with Monitor(valkey) as monitor:
        eventually(lambda: sum(words == ("PTTL", "Lock") for words in monitor.seen()), LIMIT)
        eventually(lambda: sum(words == ("PTTL", "Lock") for words in monitor.seen()), LIMIT)
    with Monitor(valkey) as monitor:
        started = time.monotonic()
        threading.Event().wait(4.5)  # the span that is measured
        seen, took = [words for words in monitor.seen() if words[0][0] != "."], time.monotonic() - started
    for standby in standbys:
        standby.close()
    eventually(lambda: not raw(valkey, "EXISTS", "redbolt_queue:{Leader}"))
    for holder in holders:
        holder.release()
    for waiter in waiters:
        waiter.result()
    for name in *makers, "Leader":
        # For a fair lock, a process sends three requests every 1.5 s: both ends of the span may have some.
        edge = 3 if name == "Fair" else 0
        with check_of_time():
            assert 0 < sum(name in words for words in seen) <= 2 * (2 * took + edge), name
