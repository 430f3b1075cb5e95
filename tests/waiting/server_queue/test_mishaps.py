"""Waiters, messages and queues that get lost cost time, never exclusion."""

import asyncio
import gc

import pytest

from redbolt._base.clock import now_ns
from redbolt._waiting.server_queue import Ticket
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
    """Call ``action`` in place of taking that message."""
    hear, actions = Ticket.apply_status, [action]

    def changed(self, queue, word, *more):
        return actions.pop()() if actions and word == b"reserved" else hear(self, queue, word, *more)

    monkeypatch.setattr(Ticket, "apply_status", changed)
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
    rivals.serve(rivals.holder(), rivals.waiter())
    assert not pending


def test_a_lost_message_after_another_caller_has_met_an_outage(rivals, quick_checks, monkeypatch):
    """That caller's attempt was under way when the waiter joined. Nobody else finds that the outage is
    over.
    """
    on_first_reservation(monkeypatch, list)
    holder, waiter = rivals.holder(), rivals.waiter()
    queue = waiter.lock._wait_queue
    queue.note_outage(queue.engine.nodes, b"name", now_ns())
    rivals.serve(holder, waiter)
    assert queue.outage is None


def test_a_sleeper_keeps_its_place_when_it_reconnects(rivals, only_messages):
    line = [rivals.holder(), rivals.waiter(), rivals.waiter()]
    assert rivals.ask("CLIENT", "KILL", "TYPE", "pubsub") >= 2
    eventually(lambda: len(rivals.ask("PUBSUB", "CHANNELS")) >= 2)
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


@pytest.mark.parametrize("dead", [1, 30])
def test_places_that_have_expired_are_skipped(rivals, only_messages, dead):
    """Also while other clients keep the lock busy, so that nobody sees it free."""
    rivals.ask("SET", "name", "other", "PX", 30_000)
    for number in range(dead):
        rivals.ask("ZADD", TICKETS, 1, number)
        rivals.ask("HSET", SLEEPERS, number, f"redbolt_mailbox:0 {10**15} 600 ")
    waiter = rivals.new().acquire()
    rivals.listed(1)
    rivals.ask("DEL", "name")
    rivals.serve(waiter)


def test_a_dead_first_of_an_earlier_release_is_skipped(rivals):
    """It has no place with a deadline."""
    holder = rivals.new().acquire().holds()
    rivals.ask("ZADD", TICKETS, 1, "dead")
    rivals.serve(holder, rivals.waiter())


@pytest.mark.parametrize(("rivals", "engine_kind"), [("threads", "pure")], indirect=["rivals"])
def test_a_redlock_leaves_the_queue_without_the_watchdog(rivals, monkeypatch):
    """A process that ends by os._exit gives the watchdog no time to send an undo."""
    rivals.lock_type = "RedLock"
    holder = rivals.holder()
    # The other nodes may have granted it first. Its release would then leave out the node of the queue.
    holder.do(lambda: holder.lock.lease.touch((1 << len(rivals.nodes)) - 1))
    monkeypatch.setattr(type(holder.lock._lock_engine), "undo", lambda *arguments: None)
    rivals.serve(holder)
