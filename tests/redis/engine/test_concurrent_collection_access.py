"""A thread may read a collection while another changes it.

Most of these tests can fail only on a free-threaded Python, where `make test-free-threads` runs them.
"""

import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

import redbolt
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.snapshots import snapshot
from redbolt._locks.redis.operations import unconfirmed
from redbolt._locks.redis.waiting import queue as queues
from redbolt._redis.pure import late_deletes, node_state
from redbolt._redis.pure.connection import Connection
from redbolt._redis.pure.connection_set import ConnectionSet
from redbolt._redis.pure.pool import Pool

pytestmark = [pytest.mark.usefixtures("frequent_thread_switches"), pytest.mark.every_case]

ITEM_COUNT = 500  # so that a copy takes long enough to overlap with a change
DURATION = 0.15
REQUEST = SimpleNamespace(
    token=b"other", command=SimpleNamespace(has_undo=False, writes=False), is_write_of=lambda *_: False
)


def read_while_changing(change, read):
    """Return the results of ``read()`` while another thread keeps calling ``change()``."""
    has_begun, is_over = threading.Event(), threading.Event()

    def keep_changing():
        has_begun.set()
        while not is_over.is_set():
            change()

    with ThreadPoolExecutor(1) as threads:
        changing = threads.submit(keep_changing)
        try:
            has_begun.wait()
            results = {read()}
            end = time.monotonic() + DURATION
            while time.monotonic() < end:
                results.add(read())
        finally:
            is_over.set()
        changing.result()
    return results


def fill_and_make_mutator(items, item):
    """Fill a deque, and return a function that changes it."""
    items.extend([item] * ITEM_COUNT)
    return lambda: (items.append(item), items.pop())


@pytest.fixture
def pool(unused_node):
    """An idle connection pool that never opens a connection."""
    made = Pool((redbolt.Node.from_url(unused_node.url),))
    yield made
    made.maintenance.reset()
    made.nodes[0].reset()


@pytest.fixture
def conn(pool):
    now = now_ns()
    with closing(Connection(ConnectionSet(1, None, now), pool.nodes[0], now, 10**9)) as made:
        yield made


def test_snapshot_is_consistent_while_the_deque_changes():
    items = deque(range(ITEM_COUNT))

    def is_consistent():
        copy = snapshot(items)
        return copy == [(copy[0] + position) % ITEM_COUNT for position in range(ITEM_COUNT)]

    assert read_while_changing(items.rotate, is_consistent) == {True}


def test_an_acquire_finds_an_unconfirmed_release_while_others_are_sent(monkeypatch):
    state = unconfirmed._ReleaseTracker()
    monkeypatch.setattr(unconfirmed, "_state", state)
    release = SimpleNamespace(lease=SimpleNamespace(key=b"key"), has_timed_out=False, is_unanswered=True)

    def find_release():
        unconfirmed._prune_answered(state)
        assert list(unconfirmed.wait_for_releases(b"other")) == []
        return unconfirmed.may_have_overtaken_release(b"key", NEVER)

    assert read_while_changing(fill_and_make_mutator(state.pending, release), find_release) == {True}


def test_late_delete_is_found_while_another_thread_records_more(monkeypatch):
    monkeypatch.setattr(late_deletes, "_recent_deletes", deque())
    late_deletes.note_late_delete(b"key", b"token")
    change = fill_and_make_mutator(late_deletes._recent_deletes, (0, 0))
    assert read_while_changing(change, lambda: late_deletes.has_late_delete(b"key", b"token", 0)) == {True}


@pytest.mark.parametrize(
    ("name", "item"),
    [("interrupted", REQUEST), ("writes_to_undo", (None, REQUEST)), ("undos", ((0, (b"key", b"other")), 0))],
    ids=["interrupted", "writes_to_undo", "undos"],
)
@pytest.mark.heavy
def test_watchdog_queues_can_be_searched_while_another_thread_appends(pool, name, item):
    change = fill_and_make_mutator(getattr(pool.maintenance, name), item)
    assert read_while_changing(change, lambda: pool.maintenance.has_queued_write(b"other")) == {True}


def test_pending_replies_can_be_searched_while_another_thread_changes_them(conn):
    def search():
        return (
            conn.has_pending_write(b"token")
            or conn.may_delete_token((b"key", b"token"))
            or conn.may_fall_back()
        )

    assert read_while_changing(fill_and_make_mutator(conn.pending_replies, (REQUEST, 0, 0)), search) == {
        False
    }


def test_outbox_can_be_searched_while_another_thread_queues_commands():
    conn_set = ConnectionSet(1, None, now_ns())
    change = fill_and_make_mutator(conn_set.outbox, (0, REQUEST))
    assert read_while_changing(change, lambda: conn_set.has_pending_write(0, b"token")) == {False}


def test_pending_undos_stay_within_the_limit_when_two_threads_add_them(pool, monkeypatch):
    monkeypatch.setattr(node_state, "_MAX_UNDOS", 8)
    [node] = pool.nodes
    numbers = count()

    def add():
        node.add_undo((0, (b"key", b"%d" % next(numbers))), NEVER)

    read_while_changing(add, add)
    assert 0 < len(node.pending_undos) <= 8


def test_sibling_connections_are_marked_for_a_health_check_during_a_concurrent_connect(pool, conn):
    class SiblingConnection:
        node = conn.node
        needs_health_check = False

        def require_health_check(self):
            self.needs_health_check = True
            pool.connections.add(SiblingConnection())  # as `Pool.open` does, without the lock

    siblings = {SiblingConnection(), SiblingConnection()}
    pool.connections.update(siblings)
    conn.is_wrong_server = conn.is_failure_ignored = True
    try:
        pool.clean_up_connection(conn)
    finally:
        pool.connections.clear()
    assert all(each.needs_health_check for each in siblings)


@pytest.mark.heavy
def test_overdue_waiters_are_woken_while_others_join(engine_of, unused_node):
    class Waiter:
        was_woken = False

        def outage_deadline_ns(self, since_ns):
            return 0

        def wake(self):
            self.was_woken = True

    queue = queues.Queue(engine_of(unused_node.url), b"key", None)
    waiters, newcomer = [Waiter() for _ in range(ITEM_COUNT)], Waiter()
    for waiter in waiters:
        queue.waiters.append(waiter)

    def join_and_leave():
        queue.waiters.append(newcomer)
        queue.waiters.remove(newcomer)

    read_while_changing(
        join_and_leave,
        lambda: queue.wake_on_outage_timeout(SimpleNamespace(last_attempt_ns=0, since_ns=0), NEVER),
    )
    assert all(waiter.was_woken for waiter in waiters[1:])
