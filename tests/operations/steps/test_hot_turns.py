"""The short cut for the usual turn on a hot lock, and each way from it to the general path."""

import asyncio
import os
import threading
from functools import partial

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._base.clock import now_ns
from redbolt._engine.listener import dispatcher_for
from redbolt._operations import acquire, contended_fast_path
from redbolt._redis.commands import QUEUE_QUIT
from redbolt._waiting import server_queue
from redbolt._waiting.server_queue import Ticket
from tests.lock.test_interrupts import Interrupt, run_with_interrupt
from tests.operations.steps.test_hot_locks import Rival
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground


class HotLock:
    """A hot lock that a rival holds. It records each `Ticket` and each `WaitLoop` of this process."""

    def __init__(self, server, name, monkeypatch):
        self.server = server
        self.name = name
        self.monkeypatch = monkeypatch
        self.lock = partial(redbolt.Lock, server.url, name)
        self.tickets = []
        self.turns = []
        self.record(Ticket, self.tickets)
        self.record(acquire.WaitLoop, self.turns)

        self.begin().release_when_waited_for()
        with self.lock():  # subscribes to the mailbox
            pass
        self.begin()

    def record(self, kind, made):
        original = kind.__init__

        def init(instance, *args, **options):
            made.append(instance)
            original(instance, *args, **options)

        self.monkeypatch.setattr(kind, "__init__", init)

    def begin(self):
        self.rival = Rival(self.server, self.name)
        self.tickets.clear()
        self.turns.clear()
        return self.rival

    def on_word(self, word, action):
        """Call ``action`` once, when a ticket has heard this word."""
        hear = Ticket.apply_status
        actions = [action]

        def hear_and_act(ticket, queue, heard, *more):
            state = hear(ticket, queue, heard, *more)
            if actions and heard == word:
                actions.pop()()
            return state

        self.monkeypatch.setattr(Ticket, "apply_status", hear_and_act)

    def ask(self, *command):
        return raw(self.server, *command)


@pytest.fixture
def scene(valkey, request, monkeypatch):
    # These times do not end on a slow machine.
    monkeypatch.setattr("redbolt._waiting.queue.HOT_NS", 60_000_000_000)
    monkeypatch.setattr(contended_fast_path, "STALE_NS", 60_000_000_000)
    monkeypatch.setattr(server_queue, "BEHIND_MS", (60_000, 120_000))
    monkeypatch.setattr(server_queue, "_RESERVATION_MS", 10_000)
    made = HotLock(valkey, request.node.name, monkeypatch)
    yield made
    made.turns.clear()  # they keep the connection of the mailbox open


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
def test_the_fast_path_is_short(scene, use):
    scene.rival.release_when_waited_for()
    use(scene.lock())

    assert (len(scene.tickets), len(scene.turns)) == (1, 0)
    scene.rival.nothing_is_left()


def test_that_of_a_task_is_short(scene):
    async def take_turns():
        for _ in range(2):  # the first one subscribes
            scene.begin().release_when_waited_for()
            async with redbolt.asyncio.Lock(scene.server.url, scene.name) as lock:
                assert lock.held

    asyncio.run(take_turns())
    assert (len(scene.tickets), len(scene.turns)) == (1, 0)


def test_each_turn_has_the_label_of_its_caller(scene, monkeypatch):
    for name in ("before", "after"):
        monkeypatch.setattr(threading.current_thread(), "name", name)
        scene.begin().release_when_waited_for()
        with scene.lock() as lock:
            assert lock.holder().caller.startswith(name)
        assert not scene.turns


@pytest.mark.parametrize(("reserved_at", "is_used"), [(100.9, True), (101.0, False)])
def test_a_token_from_before_the_wait_is_used_within_its_second(scene, monkeypatch, reserved_at, is_used):
    times = [100.5]
    prepared = []
    exchange = Ticket.exchange

    def record_exchange(ticket, token):
        if ticket.state is server_queue.BEHIND:
            prepared.append(token)
        return exchange(ticket, token)

    monkeypatch.setattr(Ticket, "exchange", record_exchange)
    monkeypatch.setattr(contended_fast_path, "time", lambda: times[-1])
    scene.on_word(b"reserved", lambda: times.append(reserved_at))
    scene.rival.release_when_waited_for()
    with scene.lock():
        (token,) = prepared
        assert (scene.ask("GET", scene.name) == token) is is_used
    assert not scene.turns


def test_a_free_turn_is_waited_for(scene):
    scene.ask("HSET", scene.rival.keys[1], "turn", "0 0 0 rival")
    scene.rival.release_when_waited_for()
    with scene.lock() as lock:
        (ticket,) = scene.tickets
        assert lock.lease.acquired_ns >= ticket.attempt_ns > 0
    assert not scene.turns


def test_a_lock_that_has_cooled_down_is_taken_without_a_second_join(scene):
    scene.ask("DEL", scene.name, *scene.rival.keys)
    with scene.lock() as lock:
        assert not lock._wait_queue.hot_until_ns
    assert len(scene.tickets) == 1


def test_a_long_wait_goes_on_with_the_same_ticket(scene, monkeypatch):
    monkeypatch.setattr(server_queue, "BEHIND_MS", (20, 120_000))
    waiting = InBackground(lambda: by_block(scene.lock()))
    eventually(lambda: scene.turns)
    scene.rival.release_when_waited_for()
    waiting.result()

    assert (len(scene.tickets), len(scene.turns)) == (1, 1)
    scene.rival.nothing_is_left()


def test_nobody_enters_on_a_reservation_that_was_lost(scene):
    scene.on_word(b"reserved", lambda: scene.ask("SET", scene.name, "thief", "PX", 60_000))
    scene.rival.release_when_waited_for()
    waiting = InBackground(lambda: by_block(scene.lock()))
    eventually(lambda: scene.turns)
    assert scene.ask("GET", scene.name) == b"thief"

    scene.ask("DEL", scene.name)
    waiting.result()
    assert len(scene.tickets) == 1
    scene.rival.nothing_is_left()


def test_a_late_grant_is_not_entered(scene, monkeypatch, clock):
    hold_if_valid = contended_fast_path.hold_if_valid
    late = []

    def hold_late(lock, lease, votes):
        late.append(votes.token)
        clock((votes.valid_until_ns - now_ns()) / 1e9)
        hold_if_valid(lock, lease, votes)

    monkeypatch.setattr(contended_fast_path, "hold_if_valid", hold_late)
    scene.rival.release_when_waited_for()
    lock = scene.lock(timeout=2)
    assert lock.acquire()
    assert len(late) == 1
    assert lock.lease.value != late[0]


def test_a_join_that_fails(scene):
    scene.ask("SET", scene.rival.keys[0], "no queue")
    waiting = InBackground(lambda: by_block(scene.lock()))
    eventually(lambda: scene.turns)
    scene.ask("DEL", scene.name)
    waiting.result()


def test_another_thread_hands_it_the_lock(scene):
    holder = scene.lock()
    waiting = InBackground(lambda: by_block(scene.lock()))
    eventually(lambda: scene.ask("ZCARD", scene.rival.keys[0]) == 2)
    scene.ask("DEL", scene.name)
    assert holder.acquire(blocking=False)
    tries = holder._wait_queue.tries
    holder.release()

    waiting.result()
    assert holder._wait_queue.tries == tries


def test_a_dismissed_waiter_leaves_its_reservation(scene):
    lock = scene.lock()
    scene.on_word(b"reserved", lambda: lock._wait_queue.waiters[0].dismiss())
    scene.rival.release_when_waited_for()
    with lock:
        assert len(scene.turns) == 2
    scene.rival.nothing_is_left()


def test_a_holder_does_not_wait_for_itself(scene):
    scene.rival.release_when_waited_for()
    with scene.lock(), pytest.raises(redbolt.LockError, match="wait for itself"):
        scene.lock().acquire()


def test_a_yield_is_waited_for(scene):
    lock = scene.lock()
    lock._wait_queue.yield_turn(200_000_000)
    scene.ask("DEL", scene.name, *scene.rival.keys)
    joins_ns = []
    scene.on_word(b"free", lambda: joins_ns.append(now_ns()))
    with lock:
        assert min([*joins_ns, lock.lease.acquired_ns]) >= lock._wait_queue.yields_until_ns


@pytest.mark.parametrize("word", [b"behind", b"reserved"])
def test_an_interrupt_leaves_nothing(scene, word):
    def interrupt():
        raise KeyboardInterrupt

    lock = scene.lock()
    scene.on_word(word, interrupt)
    if word == b"reserved":
        scene.rival.release_when_waited_for()
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()

    (ticket,) = scene.tickets
    assert not lock._wait_queue.waiters
    eventually(lambda: scene.ask("ZSCORE", scene.rival.keys[0], ticket.value) is None)
    assert scene.ask("GET", scene.name) != ticket.value


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_reservation_to_its_parent(scene):
    children = []

    def fork():
        children.append(os.fork())
        if children != [0]:
            eventually(lambda: scene.ask("ZCARD", scene.rival.keys[0]) == 2, what="the child joins")

    scene.on_word(b"reserved", fork)
    scene.rival.release_when_waited_for()
    lock = scene.lock()
    has_waited_anew = False
    try:
        with lock:
            has_waited_anew = bool(scene.turns)
    finally:
        if children == [0]:
            os._exit(0 if has_waited_anew else 1)

    assert not has_waited_anew
    assert os.waitpid(children[0], 0)[1] == 0


class PromptRival:
    """Releases as soon as a ticket has heard that it is behind, so that each turn takes the same course."""

    def __init__(self, scene):
        self.scene = scene
        self.client = redis.Redis.from_url(scene.server.url, single_connection_client=True)
        self.keys = scene.name, *scene.rival.keys
        hear = Ticket.apply_status

        def hear_and_release(ticket, queue, word, *more):
            state = hear(ticket, queue, word, *more)
            if word == b"behind":
                self.release()
            return state

        scene.monkeypatch.setattr(Ticket, "apply_status", hear_and_release)

    def hold(self):
        self.client.delete(*self.keys)
        self.client.set(self.scene.name, "rival", px=60_000)
        self.client.zadd(self.keys[1], {"rival": 1})
        self.scene.lock()._wait_queue.note_contention(now_ns())
        self.scene.tickets.clear()
        self.scene.turns.clear()

    def release(self):
        self.client.eval(QUEUE_QUIT.variants[1][1], 3, *self.keys, "quit", "rival")

    def is_alone(self):
        """Whether nobody else has the key or a place in the queue."""
        holder = self.client.get(self.scene.name)
        return {holder, *self.client.zrange(self.keys[1], 0, -1)} <= {None, b"rival"}


@pytest.mark.parametrize("engine_kind", ["native"])
@pytest.mark.parametrize(
    "block", [lambda lock: lock, lambda lock: lock.transaction("stock")], ids=["lock", "tx"]
)
@pytest.mark.slow
def test_an_interrupt_at_each_place_leaves_nothing(engine_kind, scene, block):
    scene.lock = partial(scene.lock, engine=engine_kind)
    rival = PromptRival(scene)
    lock = scene.lock()
    queue = lock._wait_queue
    dispatcher = dispatcher_for(lock._lock_engine, "queue")

    def usual_turn():
        rival.hold()
        with Interrupt() as nowhere:
            entered = block(scene.lock()).__enter__()
        entered.__exit__(None, None, None)
        return nowhere.seen

    for _ in range(3):  # Python 3.12+ traces opcodes from the second call of a function on
        places = usual_turn()
    assert (len(scene.tickets), len(scene.turns)) == (1, 0)

    interrupts = 0
    with rival.client:
        for at in places:
            if not (
                dispatcher.tracker._is_usable and dispatcher.replied_ns[0]
            ):  # an interrupt has cost the subscription
                usual_turn()
            rival.hold()
            lock = scene.lock()
            entering = block(lock)
            if run_with_interrupt(at, entering.__enter__):
                interrupts += 1
            else:
                entering.__exit__(None, None, None)

            assert (lock.lease, queue.lease, queue.ticket) == (None, None, None), at
            assert not [*queue.waiters, *dispatcher.listeners, *dispatcher.reader, *dispatcher.sleepers], at
            eventually(rival.is_alone, what=f"no token and no ticket is left after {at}")
    assert interrupts > len(places) * 3 // 4
