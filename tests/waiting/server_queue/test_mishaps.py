"""Waiters, messages and queues that get lost cost time, never exclusion."""

import asyncio
import gc

import pytest

from redbolt._base.clock import now_ns
from redbolt._waiting.server_queue import Ticket
from tests.support.clients import eventually
from tests.support.contenders import ENTRIES, TICKETS, WAIT_TIMEOUT


@pytest.mark.timing
def test_a_waiter_that_is_out_of_time_leaves(contenders, only_messages):
    holder, hasty, last = contenders.holder(), contenders.waiter(blocking_timeout=0.4), contenders.waiter()
    assert hasty.acquisition.result(WAIT_TIMEOUT) is False
    contenders.wait_for_tickets(2)
    contenders.assert_served_in_order(holder, last)


@pytest.mark.parametrize("contenders", ["tasks"], indirect=True)
@pytest.mark.parametrize("is_first", [True, False])
def test_a_cancelled_waiter_leaves(contenders, only_messages, is_first):
    holder, waiter = (
        contenders.new().acquire().wait_until_held() if is_first else contenders.holder(),
        contenders.new(),
    )
    [task] = waiter.do(lambda: [asyncio.ensure_future(waiter.lock.acquire())])
    contenders.wait_for_tickets(2 - is_first)
    last = contenders.waiter()
    waiter.do(task.cancel)
    contenders.wait_for_tickets(2 - is_first)
    contenders.assert_served_in_order(holder, last)


def on_first_reservation(monkeypatch, action):
    """Call ``action`` in place of taking that message."""
    hear, actions = Ticket.apply_status, [action]

    def changed(self, queue, word, *more):
        return actions.pop()() if actions and word == b"reserved" else hear(self, queue, word, *more)

    monkeypatch.setattr(Ticket, "apply_status", changed)
    return actions


def test_an_interrupted_waiter_passes_its_reservation_on(contenders, only_messages, monkeypatch):
    def interrupt():
        raise InterruptedError

    on_first_reservation(monkeypatch, interrupt)
    holder, waiter, last = contenders.holder(), contenders.waiter(), contenders.waiter()
    holder.release()
    assert isinstance(waiter.acquisition.exception(WAIT_TIMEOUT), InterruptedError)
    contenders.assert_served_in_order(last)


def test_a_lost_message(contenders, only_messages, quick_checks, monkeypatch):
    pending = on_first_reservation(monkeypatch, list)
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter())
    assert not pending


def test_a_lost_message_after_another_caller_has_met_an_outage(contenders, quick_checks, monkeypatch):
    """That caller's attempt was under way when the waiter joined. Nobody else finds that the outage is
    over.
    """
    on_first_reservation(monkeypatch, list)
    holder, waiter = contenders.holder(), contenders.waiter()
    queue = waiter.lock._wait_queue
    queue.note_outage(queue.engine.nodes, b"name", now_ns())
    contenders.assert_served_in_order(holder, waiter)
    assert queue.outage is None


def test_a_sleeper_keeps_its_place_when_it_reconnects(contenders, only_messages):
    line = [contenders.holder(), contenders.waiter(), contenders.waiter()]
    assert contenders.ask("CLIENT", "KILL", "TYPE", "pubsub") >= 2
    eventually(lambda: len(contenders.ask("PUBSUB", "CHANNELS")) >= 2)
    contenders.assert_served_in_order(*line)


@pytest.mark.parametrize("loss", [("DEL", TICKETS), ("DEL", ENTRIES), ("SCRIPT", "FLUSH")], ids=repr)
def test_the_server_forgets_a_part_of_the_queue(contenders, quick_checks, loss):
    line = [contenders.holder(), contenders.waiter()]
    contenders.ask(*loss)
    contenders.assert_served_in_order(*line)


def test_a_holder_that_never_releases(contenders, quick_checks):
    holder, waiter = contenders.holder(), contenders.waiter()
    del holder.lock
    gc.collect()
    contenders.ask("PEXPIRE", "name", 1)
    contenders.assert_served_in_order(waiter)


@pytest.mark.parametrize("dead", [1, 30])
def test_places_that_have_expired_are_skipped(contenders, only_messages, dead):
    """Also while other clients keep the lock busy, so that nobody sees it free."""
    contenders.ask("SET", "name", "other", "PX", 30_000)
    for number in range(dead):
        contenders.ask("ZADD", TICKETS, 1, number)
        contenders.ask("HSET", ENTRIES, number, f"redbolt_mailbox:0 {10**15} 600 ")
    waiter = contenders.new().acquire()
    contenders.wait_for_tickets(1)
    contenders.ask("DEL", "name")
    contenders.assert_served_in_order(waiter)


def test_a_dead_first_of_an_earlier_release_is_skipped(contenders):
    """It has no place with a deadline."""
    holder = contenders.new().acquire().wait_until_held()
    contenders.ask("ZADD", TICKETS, 1, "dead")
    contenders.assert_served_in_order(holder, contenders.waiter())


@pytest.mark.parametrize(("contenders", "engine_kind"), [("threads", "pure")], indirect=["contenders"])
def test_a_redlock_leaves_the_queue_without_the_watchdog(contenders, monkeypatch):
    """A process that ends by os._exit gives the watchdog no time to send an undo."""
    contenders.lock_type = "RedLock"
    holder = contenders.holder()
    # The other nodes may have granted it first. Its release would then leave out the node of the queue.
    holder.do(lambda: holder.lock.lease.touch((1 << len(contenders.nodes)) - 1))
    monkeypatch.setattr(type(holder.lock._lock_engine), "undo", lambda *arguments: None)
    contenders.assert_served_in_order(holder)
