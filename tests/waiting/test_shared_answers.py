"""Waiters share a connection, and the answer to a query does not say which of them has asked.

The dispatcher here has no connection: the tests give it the events in the order in which a server may send
them.
"""

from types import SimpleNamespace

import pytest

import redbolt
from redbolt._base.clock import NEVER, now_ns
from redbolt._engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._engine.listener import Dispatcher
from redbolt._waiting.key_watch import KeyWatch
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import Waiter

ABSENT, HELD = -2, 30_000


class UnconnectedDispatcher(Dispatcher):
    def track(self, key, nodes, node_timeout_ns, channel):
        """Send nothing: the test answers."""


class SharedDispatcher:
    """Waiters for one key that have a channel each, as those of a `FairLock` have."""

    def __init__(self, lock):
        self._engine, self._spec = lock._lock_engine, lock._lock_spec
        self._dispatcher = UnconnectedDispatcher(self._engine, "channel", {})
        self._watches = []

    def waiter(self, channel):
        """A waiter that has asked for its subscription and for the TTL of the key."""
        sender = SimpleNamespace(nodes=self._engine.nodes, dispatcher=lambda method: self._dispatcher)
        spec = self._spec._replace(channel=channel, methods=("channel", "polling"))
        waiter = Waiter(spec, self._engine, accepts_handoff=False)
        watch = KeyWatch(sender, Queue(self._engine), waiter, None, False)
        watch.listen(None, now_ns(), NEVER)
        self._watches.append(watch)
        return watch

    def send(self, what, name=b"", value=0):
        self._dispatcher.notify(what, 0, self._engine.key_id(name) if name else 0, value)
        for watch in self._watches:
            while watch.listener.events:
                event, index, _, heard = watch.listener.events.pop(0)
                watch.handle_event(None, event, index, heard, now_ns())

    def answer(self, ttl_ms):
        self.send(TTL_REPORTED, self._spec.key, ttl_ms)


def tries(watch):
    """Whether a waiter tries now. If so, it is refused."""
    is_due = watch.free_ns() <= now_ns()
    if is_due:
        watch.note_refusal(now_ns())
    return is_due


@pytest.fixture
def scene(valkey, engine_kind):
    return SharedDispatcher(redbolt.FairLock(valkey.url, "name", engine=engine_kind))


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_release_between_the_answer_for_another_waiter_and_the_subscription(scene, reconnects):
    first, second = scene.waiter(b"first"), scene.waiter(b"second")
    if reconnects:
        scene.answer(HELD)
        scene.answer(HELD)
        scene.send(NODE_READY)
        for watch in (first, second):
            watch.listen(None, now_ns(), NEVER)

    scene.answer(HELD)  # for the first
    assert tries(second)
    assert not tries(second)

    scene.answer(ABSENT)  # its own; the message of the release came before it had subscribed
    assert tries(second)
    assert not tries(second)


def test_a_later_waiter_costs_no_attempt_while_the_lock_is_held(scene):
    first = scene.waiter(b"first")
    scene.answer(HELD)
    assert tries(first)

    second = scene.waiter(b"second")
    scene.answer(HELD)
    assert tries(second)
    assert not tries(first)

    scene.send(KEY_CHANGED, b"first")
    assert tries(first)
    assert not tries(second)


def test_a_waiter_for_a_reentrant_lock_also_gets_its_own_answer(valkey, engine_kind):
    scene = SharedDispatcher(redbolt.ReentrantLock(valkey.url, "name", engine=engine_kind))
    scene.waiter(b"of another type of lock")
    watch = scene.waiter(b"own")

    scene.answer(HELD)
    assert not tries(watch)
    scene.answer(ABSENT)
    assert tries(watch)
