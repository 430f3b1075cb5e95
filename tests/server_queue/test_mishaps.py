"""Waiters, messages and queues that get lost cost time, never exclusion."""

import asyncio
import gc

import pytest

import redbolt
from redbolt._redis.commands import QUEUE_CALL
from redbolt._waiting.mailbox import Mailbox
from tests.support.clients import eventually
from tests.support.rivals import LIMIT, SLEEPERS, TICKETS


@pytest.mark.timing
def test_a_waiter_that_is_out_of_time_leaves(rivals, only_messages):
    holder, hasty, last = rivals.holder(), rivals.waiter(blocking_timeout=0.4), rivals.waiter()
    assert hasty.got.result(LIMIT) is False
    rivals.listed(2)
    rivals.serve(holder, last)


@pytest.mark.parametrize("rivals", ["tasks"], indirect=True)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_cancelled_waiter_leaves(rivals, only_messages, is_first):
    holder, waiter = rivals.new().acquire().holds() if is_first else rivals.holder(), rivals.new()
    [task] = waiter.do(lambda: [asyncio.ensure_future(waiter.lock.acquire())])
    rivals.listed(2 - is_first)
    last = rivals.waiter()
    waiter.do(task.cancel)
    rivals.listed(2 - is_first)
    rivals.serve(holder, last)


def on_first_reservation(monkeypatch, action):
    """``action`` returns the events that its waiter gets instead."""
    listen, actions = Mailbox.listen, [action]

    def changed(self, until_ns):
        events = yield from listen(self, until_ns)
        return actions.pop()() if actions and " reserved " in repr(events) else events

    monkeypatch.setattr(Mailbox, "listen", changed)
    return actions


def test_an_interrupted_waiter_passes_its_reservation_on(rivals, only_messages, monkeypatch):
    def interrupt():
        raise InterruptedError

    on_first_reservation(monkeypatch, interrupt)
    holder, waiter, last = rivals.holder(), rivals.waiter(), rivals.waiter()
    holder.release()
    assert isinstance(waiter.got.exception(LIMIT), InterruptedError)
    rivals.serve(last)


def test_a_lost_message(rivals, only_messages, quick_checks, monkeypatch):
    pending = on_first_reservation(monkeypatch, list)
    for _ in range(10):  # a check may find the reservation before its message is read
        if pending:
            rivals.serve(rivals.holder(), rivals.waiter())
    assert not pending


def test_a_sleeper_keeps_its_place_when_it_reconnects(rivals, only_messages):
    line = [rivals.holder(), rivals.waiter(), rivals.waiter()]
    before = set(rivals.ask("HVALS", SLEEPERS))
    assert rivals.ask("CLIENT", "KILL", "TYPE", "pubsub") >= 2
    eventually(lambda: not before & set(rivals.ask("HVALS", SLEEPERS)))
    rivals.serve(*line)


@pytest.mark.parametrize("loss", [("DEL", TICKETS), ("DEL", SLEEPERS), ("SCRIPT", "FLUSH")], ids=repr)
def test_the_server_forgets_a_part_of_the_queue(rivals, quick_checks, loss):
    line = [rivals.holder(), rivals.waiter()]
    rivals.ask(*loss)
    rivals.serve(*line)


def test_a_holder_that_never_releases(rivals, quick_checks):
    holder, waiter = rivals.holder(), rivals.waiter()
    del holder.lock
    gc.collect()
    rivals.ask("PEXPIRE", "name", 1)
    rivals.serve(waiter)


@pytest.mark.timing
def test_waiters_with_little_time_remove_a_dead_first(rivals, only_messages):
    holder = rivals.new().acquire().holds()
    rivals.ask("ZADD", TICKETS, 1, "dead")
    rivals.serve(holder, rivals.waiter(blocking_timeout=0.2))


@pytest.mark.parametrize("dead", [1, 30])
def test_a_dead_first_does_not_leave_a_busy_lock_to_other_clients(rivals, quick_checks, dead):
    """No check finds the lock free, so the sleeper has to watch the key."""
    rivals.ask("SET", "name", "other", "PX", 30_000)
    rivals.ask("ZADD", TICKETS, *(word for number in range(dead) for word in (1, number)))
    waiter = rivals.new().acquire()
    for way in ("queue", "tracking"):
        eventually(
            lambda way=way: rivals.ask("SET", "name", "other", "PX", 30_000) and waiter.lock.waiting == way, 5
        )
    rivals.ask("DEL", "name")
    rivals.serve(waiter)


def test_a_roll_call_that_arrives_after_the_release_leaves_no_ticket(rivals):
    rivals.ask("ZADD", TICKETS, 1, "dead")
    lock = redbolt.Lock(rivals.url, "name", engine=rivals.engine_kind)
    lock._engine.undo(b"name", b"has left", 1, QUEUE_CALL, (TICKETS, SLEEPERS))
    rivals.listed(0)


@pytest.mark.parametrize(("rivals", "engine_kind"), [("threads", "pure")], indirect=["rivals"])
def test_a_redlock_leaves_the_queue_without_the_agent(rivals, monkeypatch):
    """A process that ends by os._exit gives the agent no time to send an undo."""
    rivals.lock_type = "RedLock"
    holder = rivals.holder()
    monkeypatch.setattr(type(holder.lock._engine), "undo", lambda *arguments: None)
    rivals.serve(holder)
