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
from redbolt._operations import unconfirmed
from redbolt._pure import late_deletes, node_state
from redbolt._pure.connection import Connection
from redbolt._pure.connection_set import ConnectionSet
from redbolt._pure.pool import Pool
from redbolt._waiting import queue as queues

pytestmark = [pytest.mark.usefixtures("quick_switches"), pytest.mark.every_case]

MANY = 500  # so that a copy takes long enough to meet a change
SECONDS = 0.15
REQUEST = SimpleNamespace(
    token=b"other", command=SimpleNamespace(has_undo=False, writes=False), is_write_of=lambda *_: False
)


def answers_beside(change, read):
    """What ``read()`` returns while another thread calls ``change()`` again and again."""
    has_begun, is_over = threading.Event(), threading.Event()

    def keep_changing():
        has_begun.set()
        while not is_over.is_set():
            change()

    with ThreadPoolExecutor(1) as threads:
        changing = threads.submit(keep_changing)
        try:
            has_begun.wait()
            answers = {read()}
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                answers.add(read())
        finally:
            is_over.set()
        changing.result()
    return answers


def crowd(items, item):
    """Fill a deque, and return a function that changes it."""
    items.extend([item] * MANY)
    return lambda: (items.append(item), items.pop())


@pytest.fixture
def pool(silent):
    """A pool that nothing wakes, so it opens no connection."""
    made = Pool((redbolt.Node.from_url(silent.url),))
    yield made
    made.maintenance.reset()
    made.nodes[0].reset()


@pytest.fixture
def conn(pool):
    now = now_ns()
    with closing(Connection(ConnectionSet(1, None, now), pool.nodes[0], now, 10**9)) as made:
        yield made


def test_a_snapshot_shows_one_moment():
    items = deque(range(MANY))

    def is_whole():
        copy = snapshot(items)
        return copy == [(copy[0] + place) % MANY for place in range(MANY)]

    assert answers_beside(items.rotate, is_whole) == {True}


def test_an_acquire_finds_an_unconfirmed_release_while_others_are_sent(monkeypatch):
    state = unconfirmed._State()
    monkeypatch.setattr(unconfirmed, "_state", state)
    release = SimpleNamespace(lease=SimpleNamespace(key=b"key"), has_timed_out=False, is_unanswered=True)

    def look():
        unconfirmed._prune_answered(state)
        assert list(unconfirmed.wait_for_releases(b"other")) == []
        return unconfirmed.may_have_overtaken_release(b"key", NEVER)

    assert answers_beside(crowd(state.pending, release), look) == {True}


def test_a_late_delete_is_found_while_others_are_noted(monkeypatch):
    monkeypatch.setattr(late_deletes, "_recent_deletes", deque())
    late_deletes.note_late_delete(b"key", b"token")
    change = crowd(late_deletes._recent_deletes, (0, 0))
    assert answers_beside(change, lambda: late_deletes.has_late_delete(b"key", b"token", 0)) == {True}


@pytest.mark.parametrize(
    ("name", "item"),
    [("interrupted", REQUEST), ("to_undo", (None, REQUEST)), ("undos", ((0, (b"key", b"other")), 0))],
    ids=["interrupted", "to_undo", "undos"],
)
def test_the_work_of_the_watchdog_is_searched_while_more_is_queued(pool, name, item):
    change = crowd(getattr(pool.maintenance, name), item)
    assert answers_beside(change, lambda: pool.maintenance.has_queued_write(b"other")) == {True}


def test_pending_replies_are_searched_while_their_owner_sends(conn):
    def search():
        return conn.has_pending_write(b"token") or conn.may_undo((b"key", b"token")) or conn.may_fall_back()

    assert answers_beside(crowd(conn.pending_replies, (REQUEST, 0, 0)), search) == {False}


def test_an_outbox_is_searched_while_commands_are_queued():
    conn_set = ConnectionSet(1, None, now_ns())
    change = crowd(conn_set.outbox, (0, REQUEST))
    assert answers_beside(change, lambda: conn_set.has_pending_write(0, b"token")) == {False}


def test_two_threads_add_undos_beyond_the_limit(pool, monkeypatch):
    monkeypatch.setattr(node_state, "_MAX_UNDOS", 8)
    [node] = pool.nodes
    numbers = count()

    def add():
        node.add_undo((0, (b"key", b"%d" % next(numbers))), NEVER)

    answers_beside(add, add)
    assert 0 < len(node.pending_undos) <= 8


def test_a_wrong_server_is_doubted_while_another_thread_connects(pool, conn):
    class Neighbour:
        node = conn.node
        needs_health_check = False

        def require_health_check(self):
            self.needs_health_check = True
            pool.connections.add(Neighbour())  # as `Pool.open` does, without the lock

    neighbours = {Neighbour(), Neighbour()}
    pool.connections.update(neighbours)
    conn.is_wrong_server = conn.ignores_failure = True
    try:
        pool.clean_up_after(conn)
    finally:
        pool.connections.clear()
    assert all(each.needs_health_check for each in neighbours)


def test_overdue_waiters_are_woken_while_others_join(engine_of, silent):
    class Waiter:
        was_woken = False

        def gives_up_ns(self, since_ns):
            return 0

        def wake(self):
            self.was_woken = True

    queue = queues.Queue(engine_of(silent.url), b"key", None)
    waiters, newcomer = [Waiter() for _ in range(MANY)], Waiter()
    for waiter in waiters:
        queue.waiters.append(waiter)

    def come_and_go():
        queue.waiters.append(newcomer)
        queue.waiters.remove(newcomer)

    answers_beside(
        come_and_go, lambda: queue.wake_overdue(SimpleNamespace(last_attempt_ns=0, since_ns=0), NEVER)
    )
    assert all(waiter.was_woken for waiter in waiters[1:])
