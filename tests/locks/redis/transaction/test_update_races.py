"""``lock.update`` when its holder stalls, or would wait for itself."""

import threading

import pytest

from redbolt import LockLost
from redbolt._locks.redis.waiting.queue import Queue
from tests.support.transactions import NAME


@pytest.fixture
def api():
    return "threads"


def test_a_stalled_holder_does_not_change_the_outcome_of_a_waiter_that_has_left(queue, monkeypatch):
    dequeue, runs_alone = Queue.dequeue, threading.Event()

    def stall(self, waiter):
        taken = dequeue(self, waiter)
        if waiter.pipelined.update.function is second:
            queue.data.ask("DEL", NAME)
            waiter.dismiss()  # the waiter would do this itself after a few seconds
            assert runs_alone.wait(30)
        return taken

    def second(tx):
        runs_alone.set()
        with pytest.raises(LockLost):
            holder.result(30)
        tx["winner"] = "second"
        return "sold"

    monkeypatch.setattr(Queue, "dequeue", stall)
    with queue.first():
        holder = queue.update(lambda tx: tx.set("winner", "first"))
        waiting = queue.update(second)
    assert waiting.result(30) == "sold"
    assert queue.data.ask("GET", "winner") == b"second"


def test_was_written_inside_the_update_function_raises(data):
    with pytest.raises(RuntimeError, match="after update"):
        data.lock().update(lambda tx: tx.was_written())
    assert data.is_free()
