"""Waiters share a connection, and the reply to a TTL query does not say which waiter sent the query.

The dispatcher here has no connection: the tests give it the events in the order in which a server may send
them.
"""

from types import SimpleNamespace

import pytest

import redbolt
from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.redis.waiting.key_watch import KeyWatch
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._redis.engine.listener import Dispatcher

ABSENT, HELD = -2, 30_000


class UnconnectedDispatcher(Dispatcher):
    def track(self, key, nodes, node_timeout_ns, channel):
        """Send nothing: the test supplies the replies."""


class SharedDispatcher:
    """A dispatcher shared by waiters for one key, each with its own channel, as in a `FairLock`."""

    def __init__(self, lock):
        self._engine, self._spec = lock._lock_engine, lock._lock_spec
        self._dispatcher = UnconnectedDispatcher(self._engine, "channel", {})
        self._watches = []

    def waiter(self, channel):
        """Add a waiter whose SUBSCRIBE and TTL query are still unanswered, and return its `KeyWatch`."""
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
                event, index, _, event_value = watch.listener.events.pop(0)
                watch.handle_event(None, event, index, event_value, now_ns())

    def report_ttl(self, ttl_ms):
        self.send(TTL_REPORTED, self._spec.key, ttl_ms)


def attempt_if_due(watch):
    """Return whether the waiter's next attempt is due. If so, record the attempt as refused."""
    is_due = watch.earliest_free_ns() <= now_ns()
    if is_due:
        watch.note_refusal(now_ns())
    return is_due


@pytest.fixture
def shared(valkey, engine_kind):
    return SharedDispatcher(redbolt.FairLock(valkey.url, "name", engine=engine_kind))


@pytest.mark.parametrize("reconnects", [False, True])
def test_release_between_another_waiters_ttl_reply_and_subscribing_is_noticed(shared, reconnects):
    first, second = shared.waiter(b"first"), shared.waiter(b"second")
    if reconnects:
        shared.report_ttl(HELD)
        shared.report_ttl(HELD)
        shared.send(NODE_READY)
        for watch in (first, second):
            watch.listen(None, now_ns(), NEVER)

    shared.report_ttl(HELD)  # the reply to the first waiter
    assert attempt_if_due(second)
    assert not attempt_if_due(second)

    shared.report_ttl(ABSENT)  # the second waiter's reply; the release was published before it subscribed
    assert attempt_if_due(second)
    assert not attempt_if_due(second)


def test_new_waiter_triggers_no_extra_attempt_by_an_earlier_waiter(shared):
    first = shared.waiter(b"first")
    shared.report_ttl(HELD)
    assert attempt_if_due(first)

    second = shared.waiter(b"second")
    shared.report_ttl(HELD)
    assert attempt_if_due(second)
    assert not attempt_if_due(first)

    shared.send(KEY_CHANGED, b"first")
    assert attempt_if_due(first)
    assert not attempt_if_due(second)


def test_reentrant_waiter_acts_on_its_own_ttl_reply_after_another_waiters(valkey, engine_kind):
    shared = SharedDispatcher(redbolt.ReentrantLock(valkey.url, "name", engine=engine_kind))
    shared.waiter(b"of another type of lock")
    watch = shared.waiter(b"own")

    shared.report_ttl(HELD)
    assert not attempt_if_due(watch)
    shared.report_ttl(ABSENT)
    assert attempt_if_due(watch)
