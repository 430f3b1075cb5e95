"""Unit tests of a process's local waiter queue, one step at a time."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.waiting.lock_registry import LockRegistry
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.drivers import LockSpec
from redbolt._redis.protocol.commands import RELEASE
from redbolt.local import LocalNode
from tests.support.deployments import NAME
from tests.support.requests import InBackground


class Stub(SimpleNamespace):
    """A namespace that supports weak references."""


class QueueHarness:
    """A queue without servers. It records the tokens that are undone."""

    def __init__(self, valkey: LocalNode, engine_kind: str) -> None:
        self.undone: list[bytes] = []
        node = redbolt.Node.from_url(valkey.url)
        new_wake_event = redbolt.Lock(valkey.url, NAME, engine=engine_kind)._lock_engine.wake_event
        self.engine: Any = Stub(nodes=(node,), wake_event=new_wake_event, undo=self._undo)
        self.queue = Queue(self.engine, b"name", LockRegistry(frozenset(), RELEASE))
        self.spec = LockSpec(b"name", 10_000, 1, 0, 1_000_000_000)

    def _undo(self, key: bytes, token: bytes, maybe_written: int, command: object, extra: object) -> None:
        assert command is RELEASE
        self.undone.append(token)

    def waiter(self, **options: Any) -> Waiter:
        waiter = Waiter(self.spec, self.engine, **options)
        self.queue.waiters.append(waiter)
        return waiter

    def reserve(self) -> Waiter | None:
        return self.queue.reserve([])

    def lease(self, token: bytes = b"token") -> Lease:
        now = now_ns()
        votes: Any = SimpleNamespace(
            token=token, started_ns=now, valid_until_ns=now + 10**10, maybe_written=1
        )
        return Lease(b"name", 10_000, votes)

    def was_woken(self, waiter: Waiter) -> bool:
        """Whether the waiter was woken since the last call."""
        return waiter.wake_event.wait(now_ns())

    def queued(self) -> list[Waiter]:
        return list(self.queue.waiters)


@pytest.fixture
def harness(valkey: LocalNode, engine_kind: str) -> QueueHarness:
    return QueueHarness(valkey, engine_kind)


class HookedList(list[Any]):
    """A list that calls a function right after an element was appended or removed."""

    def __init__(
        self,
        *items: Any,
        after_append: Callable[[], object] | None = None,
        after_pop: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(items)
        self._after_append = after_append
        self._after_pop = after_pop

    def append(self, item: Any) -> None:
        super().append(item)
        hook, self._after_append = self._after_append, None
        if hook is not None:
            hook()

    def pop(self, *at: Any) -> Any:
        item = super().pop(*at)
        hook, self._after_pop = self._after_pop, None
        if hook is not None:
            hook()
        return item


def accept(waiter: Waiter) -> None:
    """Accept a handed-off lease, as `acquire` does."""
    assert waiter.handed_leases
    waiter.accepted = True


def test_the_first_waiter_is_woken_when_the_stall_checker_leaves(harness: QueueHarness) -> None:
    """The stall checker would wake the first waiter later, so it must do that before it leaves."""
    first, second = harness.waiter(), harness.waiter()
    harness.queue.stall_checker = second
    harness.queue.leave(second)
    assert harness.queue.stall_checker is None
    assert harness.was_woken(first)


def test_a_hand_off_to_the_stall_checker_wakes_the_next_waiter(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()
    harness.queue.stall_checker = first
    assert harness.reserve() is first
    harness.queue.deliver(first, harness.lease())
    assert harness.queue.stall_checker is None
    assert harness.was_woken(second)


def test_a_lease_for_a_reserved_waiter_that_has_left_is_undone(harness: QueueHarness) -> None:
    """The delivered lease is undone, and the next waiter is woken."""
    first, second = harness.waiter(), harness.waiter()
    assert harness.reserve() is first
    harness.queue.leave(first)
    harness.was_woken(second)
    lease = harness.lease()
    harness.queue.deliver(first, lease)
    assert harness.undone == [b"token"]
    assert not lease.held
    assert not harness.queue.is_held_in_process()
    assert harness.was_woken(second)
    assert harness.queued() == [second]


def test_a_reserved_waiter_that_has_left_does_not_return_to_the_queue(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()
    assert harness.reserve() is first
    harness.queue.leave(first)
    harness.was_woken(second)
    harness.queue.return_to_front(first)
    assert harness.queued() == [second]
    assert harness.was_woken(second)


def test_a_lease_is_undone_if_the_waiter_leaves_without_accepting_it(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()
    assert harness.reserve() is first
    lease = harness.lease()
    harness.queue.deliver(first, lease)
    harness.queue.leave(first)
    harness.queue.leave(first)
    assert set(harness.undone) == {b"token"}
    assert not lease.held
    assert not harness.queue.is_held_in_process()
    assert harness.was_woken(second)


def test_a_waiter_that_accepts_during_the_hand_off_keeps_the_lease(harness: QueueHarness) -> None:
    """The waiter accepts the lease and leaves the queue while `deliver` is still running."""
    first = harness.waiter()
    assert harness.reserve() is first
    lease = harness.lease()

    def hook() -> None:
        accept(first)
        harness.queue.leave(first)

    first.handed_leases = HookedList(after_append=hook)
    harness.queue.deliver(first, lease)
    assert harness.undone == []
    assert lease.held
    assert harness.queue.lease is lease


def test_a_lease_is_undone_if_the_waiter_leaves_during_the_hand_off(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()
    assert harness.reserve() is first
    lease = harness.lease()
    first.handed_leases = HookedList(after_append=lambda: harness.queue.leave(first))
    harness.queue.deliver(first, lease)
    assert set(harness.undone) == {b"token"}
    assert not lease.held
    assert not harness.queue.is_held_in_process()
    assert harness.was_woken(second)


@pytest.mark.parametrize("leave_count", [1, 2])
def test_a_waiter_that_leaves_while_it_is_returned_to_the_front_is_removed(
    harness: QueueHarness, leave_count: int
) -> None:
    """The waiter must not stay in the queue, where all others would wait behind it forever."""
    first, second = harness.waiter(), harness.waiter()
    assert harness.reserve() is first

    def hook() -> None:
        for _ in range(leave_count):
            harness.queue.leave(first)

    first._unclaimed = HookedList(after_append=hook)
    harness.queue.return_to_front(first)
    assert harness.queued() == [second]
    assert harness.was_woken(second)


def test_a_lease_is_undone_if_the_waiter_leaves_while_it_is_being_reserved(harness: QueueHarness) -> None:
    """The waiter leaves after `reserve` has claimed it, and before it is removed from the queue."""
    first, second = harness.waiter(), harness.waiter()
    first._unclaimed = HookedList(True, after_pop=lambda: harness.queue.leave(first))
    assert harness.reserve() is first
    assert harness.queued() == [second]
    harness.queue.deliver(first, harness.lease())
    assert harness.undone == [b"token"]
    assert harness.was_woken(second)


def test_a_leaving_waiter_is_not_reserved(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()
    reserved: list[Waiter | None] = []
    first._unclaimed = HookedList(True, after_pop=lambda: reserved.append(harness.reserve()))
    harness.queue.leave(first)
    assert reserved == [second]
    assert harness.queued() == []


def test_leaving_the_queue_can_be_retried_after_an_interrupt(harness: QueueHarness) -> None:
    first, second = harness.waiter(), harness.waiter()

    def interrupt() -> None:
        raise KeyboardInterrupt

    first._unclaimed = HookedList(True, after_pop=interrupt)
    with pytest.raises(KeyboardInterrupt):
        harness.queue.leave(first)
    harness.queue.leave(first)
    assert harness.queued() == [second]
    assert harness.was_woken(second)
    assert harness.reserve() is second


def test_waiter_can_be_requeued_after_an_interrupted_reserve(harness: QueueHarness) -> None:
    """The waiter can still be handed the lock, and can still leave."""
    first, second = harness.waiter(), harness.waiter()

    def interrupt() -> None:
        raise KeyboardInterrupt

    first._unclaimed = HookedList(True, after_pop=interrupt)
    reserved: list[Waiter] = []
    with pytest.raises(KeyboardInterrupt):
        harness.queue.reserve(reserved)
    assert reserved == [first]
    harness.queue.return_to_front(first)
    assert harness.queued() == [first, second]
    assert harness.reserve() is first
    harness.queue.return_to_front(first)
    harness.queue.leave(first)
    assert harness.queued() == [second]


@pytest.mark.parametrize("seed", range(3))
def test_each_lease_is_accepted_or_undone_when_leaves_race_with_hand_offs(
    harness: QueueHarness, seed: int, frequent_thread_switches: None
) -> None:
    """Threads join and leave at random, while another one reserves waiters, and returns them or gives them a
    lease. All waiters get out of the queue, and each lease is either accepted or undone, never both.
    """
    queue = harness.queue
    stop = threading.Event()
    accepted: list[bytes] = []
    delivered: list[bytes] = []

    def wait(number: int) -> None:
        rng = random.Random(seed * 100 + number)
        for _ in range(150):
            waiter = harness.waiter()
            until = now_ns() + int(rng.uniform(0, 3e5))
            while now_ns() < until and not waiter.handed_leases:
                waiter.wake_event.wait(until)
            if waiter.handed_leases:
                accepted.append(waiter.handed_leases[0].token)
                waiter.accepted = True
            queue.leave(waiter)

    def hand_off() -> None:
        rng = random.Random(seed)
        count = 0
        while not stop.is_set():
            waiter = harness.reserve()
            if waiter is None:
                stop.wait(1e-5)
                continue
            if rng.random() < 0.3:
                queue.return_to_front(waiter)
                continue
            count += 1
            token = b"%d" % count
            delivered.append(token)
            queue.deliver(waiter, harness.lease(token))

    handing = InBackground(hand_off)
    for thread in [InBackground(lambda number=number: wait(number)) for number in range(4)]:  # type: ignore[misc]
        thread.result(30)
    stop.set()
    handing.result()
    assert harness.queued() == []
    assert len(delivered) > 20
    undone = set(harness.undone)
    assert undone.isdisjoint(accepted)
    assert sorted([*undone, *accepted]) == sorted(delivered)
