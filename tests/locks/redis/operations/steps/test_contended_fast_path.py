"""The contended fast path for hot locks, and each fallback from it to the general path."""

import asyncio
import os
import threading
from functools import partial

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._locks.redis.operations import acquire, contended_fast_path
from redbolt._locks.redis.waiting import server_queue
from redbolt._locks.redis.waiting.server_queue import Ticket
from redbolt._redis.engine.listener import dispatcher_for
from redbolt._redis.protocol.commands import QUEUE_QUIT
from tests.locks.redis.operations.steps.test_hot_locks import Contender
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground


class HotLock:
    """A hot lock that a contender holds. Records each `Ticket` and each `WaitLoop` of this process."""

    def __init__(self, server, name, monkeypatch):
        self.server = server
        self.name = name
        self.monkeypatch = monkeypatch
        self.lock = partial(redbolt.Lock, server.url, name)
        self.tickets = []
        self.wait_loops = []
        self.record(Ticket, self.tickets)
        self.record(acquire.WaitLoop, self.wait_loops)

        self.reset_contender().release_when_waited_for()
        with self.lock():  # subscribes to the notification channel
            pass
        self.reset_contender()

    def record(self, kind, instances):
        original = kind.__init__

        def init(instance, *args, **options):
            instances.append(instance)
            original(instance, *args, **options)

        self.monkeypatch.setattr(kind, "__init__", init)

    def reset_contender(self):
        self.contender = Contender(self.server, self.name)
        self.tickets.clear()
        self.wait_loops.clear()
        return self.contender

    def on_status(self, status, action):
        """Call ``action`` once, when a ticket receives this queue status."""
        original_apply = Ticket.apply_status
        actions = [action]

        def apply_and_act(ticket, queue, received, *more):
            state = original_apply(ticket, queue, received, *more)
            if actions and received == status:
                actions.pop()()
            return state

        self.monkeypatch.setattr(Ticket, "apply_status", apply_and_act)

    def ask(self, *command):
        return raw(self.server, *command)


@pytest.fixture
def hot_lock(valkey, request, monkeypatch):
    # Use timeouts that do not expire even on a slow machine.
    monkeypatch.setattr("redbolt._locks.redis.waiting.queue.HOT_NS", 60_000_000_000)
    monkeypatch.setattr(contended_fast_path, "STALE_NS", 60_000_000_000)
    monkeypatch.setattr(server_queue, "BEHIND_MS", (60_000, 120_000))
    monkeypatch.setattr(server_queue, "_RESERVATION_MS", 10_000)
    scenario = HotLock(valkey, request.node.name, monkeypatch)
    yield scenario
    scenario.wait_loops.clear()  # wait loops keep the notification connection open


def add_one(tx):
    tx["stock"] = int(tx["stock"] or 0) + 1


def by_block(lock):
    with lock as entered:
        assert entered.left() > 15


def by_call(lock):
    assert lock.acquire(blocking_timeout=30)
    lock.release()


def by_transaction(lock):
    with lock.transaction("stock") as tx:
        add_one(tx)


def by_update(lock):
    lock.update(add_one, "stock")


@pytest.mark.parametrize("use", [by_block, by_call, by_transaction, by_update])
def test_contended_fast_path_uses_one_ticket_and_skips_the_general_path(hot_lock, use):
    hot_lock.contender.release_when_waited_for()
    use(hot_lock.lock())

    assert (len(hot_lock.tickets), len(hot_lock.wait_loops)) == (1, 0)
    hot_lock.contender.expect_no_keys()


def test_asyncio_contended_fast_path_uses_one_ticket_and_skips_the_general_path(hot_lock):
    async def acquire_twice():
        for _ in range(2):  # the first iteration only sets up the notification subscription
            hot_lock.reset_contender().release_when_waited_for()
            async with redbolt.asyncio.Lock(hot_lock.server.url, hot_lock.name) as lock:
                assert lock.held

    asyncio.run(acquire_twice())
    assert (len(hot_lock.tickets), len(hot_lock.wait_loops)) == (1, 0)


def test_fast_path_token_has_the_current_callers_label(hot_lock, monkeypatch):
    for name in ("before", "after"):
        monkeypatch.setattr(threading.current_thread(), "name", name)
        hot_lock.reset_contender().release_when_waited_for()
        with hot_lock.lock() as lock:
            assert lock.holder().caller.startswith(name)
        assert not hot_lock.wait_loops


@pytest.mark.parametrize(("reserved_at", "is_used"), [(100.9, True), (101.0, False)])
def test_token_prepared_before_the_wait_is_used_only_within_the_same_second(
    hot_lock, monkeypatch, reserved_at, is_used
):
    times = [100.5]
    prepared = []
    exchange = Ticket.exchange

    def record_exchange(ticket, token):
        if ticket.state is server_queue.BEHIND:
            prepared.append(token)
        return exchange(ticket, token)

    monkeypatch.setattr(Ticket, "exchange", record_exchange)
    monkeypatch.setattr(contended_fast_path, "time", lambda: times[-1])
    hot_lock.on_status(b"reserved", lambda: times.append(reserved_at))
    hot_lock.contender.release_when_waited_for()
    with hot_lock.lock():
        (token,) = prepared
        assert (hot_lock.ask("GET", hot_lock.name) == token) is is_used
    assert not hot_lock.wait_loops


def test_fast_path_waits_out_a_turn_that_the_queue_leaves_unreserved(hot_lock):
    hot_lock.ask("HSET", hot_lock.contender.keys[1], "turn", "0 0 0 contender")
    hot_lock.contender.release_when_waited_for()
    with hot_lock.lock() as lock:
        (ticket,) = hot_lock.tickets
        assert lock.lease.acquired_ns >= ticket.attempt_ns > 0
    assert not hot_lock.wait_loops


def test_lock_that_is_no_longer_contended_is_acquired_without_rejoining_the_queue(hot_lock):
    hot_lock.ask("DEL", hot_lock.name, *hot_lock.contender.keys)
    with hot_lock.lock() as lock:
        assert not lock._wait_queue.hot_until_ns
    assert len(hot_lock.tickets) == 1


def test_long_wait_falls_back_to_the_general_path_with_the_same_ticket(hot_lock, monkeypatch):
    monkeypatch.setattr(server_queue, "BEHIND_MS", (20, 120_000))
    waiting = InBackground(lambda: by_block(hot_lock.lock()))
    eventually(lambda: hot_lock.wait_loops)
    hot_lock.contender.release_when_waited_for()
    waiting.result()

    assert (len(hot_lock.tickets), len(hot_lock.wait_loops)) == (1, 1)
    hot_lock.contender.expect_no_keys()


def test_lost_reservation_does_not_grant_the_lock(hot_lock):
    hot_lock.on_status(b"reserved", lambda: hot_lock.ask("SET", hot_lock.name, "thief", "PX", 60_000))
    hot_lock.contender.release_when_waited_for()
    waiting = InBackground(lambda: by_block(hot_lock.lock()))
    eventually(lambda: hot_lock.wait_loops)
    assert hot_lock.ask("GET", hot_lock.name) == b"thief"

    hot_lock.ask("DEL", hot_lock.name)
    waiting.result()
    assert len(hot_lock.tickets) == 1
    hot_lock.contender.expect_no_keys()


def test_fast_path_discards_an_expired_grant_and_acquires_again(hot_lock, monkeypatch, clock):
    hold_if_valid = contended_fast_path.hold_if_valid
    late = []

    def hold_late(lock, lease, votes):
        late.append(votes.token)
        clock((votes.valid_until_ns - now_ns()) / 1e9)
        hold_if_valid(lock, lease, votes)

    monkeypatch.setattr(contended_fast_path, "hold_if_valid", hold_late)
    hot_lock.contender.release_when_waited_for()
    lock = hot_lock.lock(timeout=2)
    assert lock.acquire()
    assert len(late) == 1
    assert lock.lease.value != late[0]


def test_failed_queue_join_falls_back_to_the_general_path(hot_lock):
    hot_lock.ask("SET", hot_lock.contender.keys[0], "no queue")
    waiting = InBackground(lambda: by_block(hot_lock.lock()))
    eventually(lambda: hot_lock.wait_loops)
    hot_lock.ask("DEL", hot_lock.name)
    waiting.result()


def test_fast_path_waiter_accepts_a_hand_off_from_another_thread(hot_lock):
    holder = hot_lock.lock()
    waiting = InBackground(lambda: by_block(hot_lock.lock()))
    eventually(lambda: hot_lock.ask("ZCARD", hot_lock.contender.keys[0]) == 2)
    hot_lock.ask("DEL", hot_lock.name)
    assert holder.acquire(blocking=False)
    tries = holder._wait_queue.tries
    holder.release()

    waiting.result()
    assert holder._wait_queue.tries == tries


def test_dismissed_waiter_gives_up_its_reservation(hot_lock):
    lock = hot_lock.lock()
    hot_lock.on_status(b"reserved", lambda: lock._wait_queue.waiters[0].dismiss())
    hot_lock.contender.release_when_waited_for()
    with lock:
        assert len(hot_lock.wait_loops) == 2
    hot_lock.contender.expect_no_keys()


def test_self_deadlock_is_detected_on_a_hot_lock(hot_lock):
    hot_lock.contender.release_when_waited_for()
    with hot_lock.lock(), pytest.raises(redbolt.LockError, match="wait for itself"):
        hot_lock.lock().acquire()


def test_fast_path_waits_until_the_process_stops_yielding(hot_lock):
    lock = hot_lock.lock()
    lock._wait_queue.yield_turn(200_000_000)
    hot_lock.ask("DEL", hot_lock.name, *hot_lock.contender.keys)
    joins_ns = []
    hot_lock.on_status(b"free", lambda: joins_ns.append(now_ns()))
    with lock:
        assert min([*joins_ns, lock.lease.acquired_ns]) >= lock._wait_queue.yields_until_ns


@pytest.mark.parametrize("status", [b"behind", b"reserved"])
def test_interrupted_fast_path_leaves_no_ticket_or_reservation(hot_lock, status):
    def interrupt():
        raise KeyboardInterrupt

    lock = hot_lock.lock()
    hot_lock.on_status(status, interrupt)
    if status == b"reserved":
        hot_lock.contender.release_when_waited_for()
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()

    (ticket,) = hot_lock.tickets
    assert not lock._wait_queue.waiters
    eventually(lambda: hot_lock.ask("ZSCORE", hot_lock.contender.keys[0], ticket.value) is None)
    assert hot_lock.ask("GET", hot_lock.name) != ticket.value


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_reservation_to_its_parent(hot_lock):
    children = []

    def fork():
        children.append(os.fork())
        if children != [0]:
            eventually(lambda: hot_lock.ask("ZCARD", hot_lock.contender.keys[0]) == 2, what="the child joins")

    hot_lock.on_status(b"reserved", fork)
    hot_lock.contender.release_when_waited_for()
    lock = hot_lock.lock()
    has_waited_anew = False
    try:
        with lock:
            has_waited_anew = bool(hot_lock.wait_loops)
    finally:
        if children == [0]:
            os._exit(0 if has_waited_anew else 1)

    assert not has_waited_anew
    assert os.waitpid(children[0], 0)[1] == 0


class PromptContender:
    """A contender that releases as soon as a ticket gets the status "behind", so that every acquire takes the
    same code path.
    """

    def __init__(self, hot_lock):
        self.hot_lock = hot_lock
        self.client = redis.Redis.from_url(hot_lock.server.url, single_connection_client=True)
        self.keys = hot_lock.name, *hot_lock.contender.keys
        original_apply = Ticket.apply_status

        def apply_and_release(ticket, queue, status, *more):
            state = original_apply(ticket, queue, status, *more)
            if status == b"behind":
                self.release()
            return state

        hot_lock.monkeypatch.setattr(Ticket, "apply_status", apply_and_release)

    def hold(self):
        self.client.delete(*self.keys)
        self.client.set(self.hot_lock.name, "contender", px=60_000)
        self.client.zadd(self.keys[1], {"contender": 1})
        self.hot_lock.lock()._wait_queue.note_contention(now_ns())
        self.hot_lock.tickets.clear()
        self.hot_lock.wait_loops.clear()

    def release(self):
        self.client.eval(QUEUE_QUIT.variants[1][1], 3, *self.keys, "quit", "contender")

    def is_alone(self):
        """Return whether no other client holds the key or has a queue entry."""
        holder = self.client.get(self.hot_lock.name)
        return {holder, *self.client.zrange(self.keys[1], 0, -1)} <= {None, b"contender"}


@pytest.mark.parametrize("engine_kind", ["native"])
@pytest.mark.parametrize(
    "block", [lambda lock: lock, lambda lock: lock.transaction("stock")], ids=["lock", "tx"]
)
@pytest.mark.slow
def test_fast_path_interrupted_at_any_instruction_leaves_no_token_or_ticket(engine_kind, hot_lock, block):
    hot_lock.lock = partial(hot_lock.lock, engine=engine_kind)
    contender = PromptContender(hot_lock)
    lock = hot_lock.lock()
    queue = lock._wait_queue
    dispatcher = dispatcher_for(lock._lock_engine, "queue")

    def run_uninterrupted():
        contender.hold()
        with Interrupt() as dry_run:
            entered = block(hot_lock.lock()).__enter__()
        entered.__exit__(None, None, None)
        return dry_run.seen

    for _ in range(3):  # the first run also fills caches and loads scripts
        points = run_uninterrupted()
    assert (len(hot_lock.tickets), len(hot_lock.wait_loops)) == (1, 0)

    interrupts = 0
    with contender.client:
        for at in points:
            if not (
                dispatcher.tracker._is_usable and dispatcher.replied_ns[0]
            ):  # an interrupt has closed the subscription
                run_uninterrupted()
            contender.hold()
            lock = hot_lock.lock()
            entering = block(lock)
            if run_with_interrupt(at, entering.__enter__):
                interrupts += 1
            else:
                entering.__exit__(None, None, None)

            assert (lock.lease, queue.lease, queue.ticket) == (None, None, None), at
            assert not [*queue.waiters, *dispatcher.listeners, *dispatcher.reader, *dispatcher.sleepers], at
            eventually(contender.is_alone, what=f"no token and no ticket is left after {at}")
    assert interrupts > len(points) * 3 // 4
