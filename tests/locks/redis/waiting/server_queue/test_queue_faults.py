"""Lost waiters, notifications and queue keys cause delays, but never break mutual exclusion."""

import asyncio
import gc

import pytest

from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting.server_queue import Ticket
from tests.support.clients import eventually
from tests.support.contenders import ENTRIES, TICKETS, WAIT_TIMEOUT


@pytest.mark.timing
def test_timed_out_waiter_leaves_the_server_queue(contenders, notifications_only):
    holder, timed_waiter, last = (
        contenders.holder(),
        contenders.waiter(blocking_timeout=0.4),
        contenders.waiter(),
    )
    assert timed_waiter.acquisition.result(WAIT_TIMEOUT) is False
    contenders.wait_for_tickets(2)
    contenders.assert_served_in_order(holder, last)


@pytest.mark.parametrize("contenders", ["tasks"], indirect=True)
@pytest.mark.parametrize("is_first", [True, False])
def test_cancelled_waiter_leaves_the_server_queue(contenders, notifications_only, is_first):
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
    """Call ``action`` instead of handling the first "reserved" notification."""
    original, actions = Ticket.apply_status, [action]

    def patched(self, queue, status, *more):
        return actions.pop()() if actions and status == b"reserved" else original(self, queue, status, *more)

    monkeypatch.setattr(Ticket, "apply_status", patched)
    return actions


def test_an_interrupted_waiter_passes_its_reservation_on(contenders, notifications_only, monkeypatch):
    def interrupt():
        raise InterruptedError

    on_first_reservation(monkeypatch, interrupt)
    holder, waiter, last = contenders.holder(), contenders.waiter(), contenders.waiter()
    holder.release()
    assert isinstance(waiter.acquisition.exception(WAIT_TIMEOUT), InterruptedError)
    contenders.assert_served_in_order(last)


def test_waiter_acquires_although_its_reservation_message_is_lost(
    contenders, notifications_only, frequent_confirmations, monkeypatch
):
    pending = on_first_reservation(monkeypatch, list)
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter())
    assert not pending


def test_waiter_recovers_from_a_lost_message_after_another_caller_saw_an_outage(
    contenders, frequent_confirmations, monkeypatch
):
    """The other caller's attempt was in flight when the waiter joined. Only the waiter can detect that the
    outage is over.
    """
    on_first_reservation(monkeypatch, list)
    holder, waiter = contenders.holder(), contenders.waiter()
    queue = waiter.lock._wait_queue
    queue.note_outage(queue.engine.nodes, b"name", now_ns())
    contenders.assert_served_in_order(holder, waiter)
    assert queue.outage is None


def test_waiter_keeps_its_queue_position_when_it_reconnects(contenders, notifications_only):
    queued = [contenders.holder(), contenders.waiter(), contenders.waiter()]
    assert contenders.ask("CLIENT", "KILL", "TYPE", "pubsub") >= 2
    eventually(lambda: len(contenders.ask("PUBSUB", "CHANNELS")) >= 2)
    contenders.assert_served_in_order(*queued)


@pytest.mark.parametrize("loss", [("DEL", TICKETS), ("DEL", ENTRIES), ("SCRIPT", "FLUSH")], ids=repr)
def test_waiter_acquires_after_the_server_loses_a_queue_key_or_script(
    contenders, frequent_confirmations, loss
):
    queued = [contenders.holder(), contenders.waiter()]
    contenders.ask(*loss)
    contenders.assert_served_in_order(*queued)


def test_waiter_acquires_when_an_abandoned_lease_expires(contenders, frequent_confirmations):
    holder, waiter = contenders.holder(), contenders.waiter()
    del holder.lock
    gc.collect()
    contenders.ask("PEXPIRE", "name", 1)
    contenders.assert_served_in_order(waiter)


@pytest.mark.parametrize("dead", [1, 30])
def test_expired_queue_entries_are_skipped(contenders, notifications_only, dead):
    """Expired entries are removed even while another client holds the lock and no waiter sees it free."""
    contenders.ask("SET", "name", "other", "PX", 30_000)
    for number in range(dead):
        contenders.ask("ZADD", TICKETS, 1, number)
        contenders.ask("HSET", ENTRIES, number, f"redbolt_mailbox:0 {10**15} 600 ")
    waiter = contenders.new().acquire()
    contenders.wait_for_tickets(1)
    contenders.ask("DEL", "name")
    contenders.assert_served_in_order(waiter)


def test_dead_first_waiter_of_an_older_version_is_skipped(contenders):
    """A waiter of an older redbolt version has only a ticket, and no queue entry that could expire."""
    holder = contenders.new().acquire().wait_until_held()
    contenders.ask("ZADD", TICKETS, 1, "dead")
    contenders.assert_served_in_order(holder, contenders.waiter())


@pytest.mark.parametrize(("contenders", "engine_kind"), [("threads", "pure")], indirect=["contenders"])
def test_a_redlock_leaves_the_queue_without_the_watchdog(contenders, monkeypatch):
    """The release itself must leave the queue, because after os._exit the watchdog cannot send an undo."""
    contenders.lock_type = "RedLock"
    holder = contenders.holder()
    # Mark all nodes as possibly holding the token. Otherwise, if the quorum formed without the node that
    # stores the queue, the release would skip that node.
    holder.do(lambda: holder.lock.lease._touch((1 << len(contenders.nodes)) - 1))
    monkeypatch.setattr(type(holder.lock._lock_engine), "undo", lambda *arguments: None)
    contenders.assert_served_in_order(holder)
