"""A process's queue of waiters on its own, step by step."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._engine.drivers import LockSpec
from redbolt._redis.commands import RELEASE
from redbolt._waiting.lock_registry import LockRegistry
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import Waiter
from redbolt.lease import Lease
from redbolt.local import LocalNode
from tests.support.deployments import NAME
from tests.support.requests import InBackground


class Stub(SimpleNamespace):
    """A namespace that supports weak references."""


class Steps:
    """A queue without servers. It records the tokens that are undone."""

    def __init__(self, valkey: LocalNode, engine_kind: str) -> None:
        self.taken_back: list[bytes] = []
        node = redbolt.Node.from_url(valkey.url)
        gate = redbolt.Lock(valkey.url, NAME, engine=engine_kind)._lock_engine.wake_event
        self.engine: Any = Stub(nodes=(node,), wake_event=gate, undo=self._undo)
        self.queue = Queue(self.engine, b"name", LockRegistry(frozenset(), RELEASE))
        self.spec = LockSpec(b"name", 10_000, 1, 0, 1_000_000_000)

    def _undo(self, key: bytes, token: bytes, maybe_written: int, command: object, extra: object) -> None:
        assert command is RELEASE
        self.taken_back.append(token)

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

    def woken(self, waiter: Waiter) -> bool:
        """Whether it was woken since the last call."""
        return waiter.wake_event.wait(now_ns())

    def in_line(self) -> list[Waiter]:
        return list(self.queue.waiters)


@pytest.fixture
def steps(valkey: LocalNode, engine_kind: str) -> Steps:
    return Steps(valkey, engine_kind)


class Meddling(list[Any]):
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
        meddle, self._after_append = self._after_append, None
        if meddle is not None:
            meddle()

    def pop(self, *at: Any) -> Any:
        item = super().pop(*at)
        meddle, self._after_pop = self._after_pop, None
        if meddle is not None:
            meddle()
        return item


def accept(waiter: Waiter) -> None:
    """What `acquire` does with a lease that was handed off."""
    assert waiter.handed_leases
    waiter.accepted = True


def test_the_first_waiter_is_woken_when_the_stall_checker_leaves(steps: Steps) -> None:
    """The first waiter is woken at once, since the stall checker can no longer do it."""
    first, second = steps.waiter(), steps.waiter()
    steps.queue.stall_checker = second
    steps.queue.leave(second)
    assert steps.queue.stall_checker is None
    assert steps.woken(first)


def test_a_hand_off_to_the_stall_checker_wakes_the_next_waiter(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()
    steps.queue.stall_checker = first
    assert steps.reserve() is first
    steps.queue.deliver(first, steps.lease())
    assert steps.queue.stall_checker is None
    assert steps.woken(second)


def test_a_lease_for_a_reserved_waiter_that_has_left_is_undone(steps: Steps) -> None:
    """The lease that is given to it is undone, and the next waiter is woken."""
    first, second = steps.waiter(), steps.waiter()
    assert steps.reserve() is first
    steps.queue.leave(first)
    steps.woken(second)
    lease = steps.lease()
    steps.queue.deliver(first, lease)
    assert steps.taken_back == [b"token"]
    assert not lease.held
    assert not steps.queue.is_held_in_process()
    assert steps.woken(second)
    assert steps.in_line() == [second]


def test_a_reserved_waiter_that_has_left_does_not_return_to_the_queue(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()
    assert steps.reserve() is first
    steps.queue.leave(first)
    steps.woken(second)
    steps.queue.return_to_front(first)
    assert steps.in_line() == [second]
    assert steps.woken(second)


def test_a_lease_is_undone_if_the_waiter_leaves_without_accepting_it(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()
    assert steps.reserve() is first
    lease = steps.lease()
    steps.queue.deliver(first, lease)
    steps.queue.leave(first)
    steps.queue.leave(first)
    assert set(steps.taken_back) == {b"token"}
    assert not lease.held
    assert not steps.queue.is_held_in_process()
    assert steps.woken(second)


def test_a_waiter_that_accepts_during_the_hand_off_keeps_the_lease(steps: Steps) -> None:
    """The waiter has accepted the lease already, so it keeps it."""
    first = steps.waiter()
    assert steps.reserve() is first
    lease = steps.lease()

    def meddle() -> None:
        accept(first)
        steps.queue.leave(first)

    first.handed_leases = Meddling(after_append=meddle)
    steps.queue.deliver(first, lease)
    assert steps.taken_back == []
    assert lease.held
    assert steps.queue.lease is lease


def test_a_lease_is_undone_if_the_waiter_leaves_during_the_hand_off(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()
    assert steps.reserve() is first
    lease = steps.lease()
    first.handed_leases = Meddling(after_append=lambda: steps.queue.leave(first))
    steps.queue.deliver(first, lease)
    assert set(steps.taken_back) == {b"token"}
    assert not lease.held
    assert not steps.queue.is_held_in_process()
    assert steps.woken(second)


@pytest.mark.parametrize("how_often", [1, 2])
def test_a_waiter_that_leaves_while_it_is_returned_to_the_front_is_removed(
    steps: Steps, how_often: int
) -> None:
    """It must not stay in the queue, where all others would wait behind it forever."""
    first, second = steps.waiter(), steps.waiter()
    assert steps.reserve() is first

    def meddle() -> None:
        for _ in range(how_often):
            steps.queue.leave(first)

    first._unclaimed = Meddling(after_append=meddle)
    steps.queue.return_to_front(first)
    assert steps.in_line() == [second]
    assert steps.woken(second)


def test_a_lease_is_undone_if_the_waiter_leaves_while_it_is_being_reserved(steps: Steps) -> None:
    """The waiter leaves after `reserve` has claimed it, and before it is removed from the queue."""
    first, second = steps.waiter(), steps.waiter()
    first._unclaimed = Meddling(True, after_pop=lambda: steps.queue.leave(first))
    assert steps.reserve() is first
    assert steps.in_line() == [second]
    steps.queue.deliver(first, steps.lease())
    assert steps.taken_back == [b"token"]
    assert steps.woken(second)


def test_a_leaving_waiter_is_not_reserved(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()
    reserved: list[Waiter | None] = []
    first._unclaimed = Meddling(True, after_pop=lambda: reserved.append(steps.reserve()))
    steps.queue.leave(first)
    assert reserved == [second]
    assert steps.in_line() == []


def test_an_interrupted_leave_can_be_repeated(steps: Steps) -> None:
    first, second = steps.waiter(), steps.waiter()

    def interrupt() -> None:
        raise KeyboardInterrupt

    first._unclaimed = Meddling(True, after_pop=interrupt)
    with pytest.raises(KeyboardInterrupt):
        steps.queue.leave(first)
    steps.queue.leave(first)
    assert steps.in_line() == [second]
    assert steps.woken(second)
    assert steps.reserve() is second


def test_reserving_is_interrupted(steps: Steps) -> None:
    """The waiter can still be handed the lock, and can still leave."""
    first, second = steps.waiter(), steps.waiter()

    def interrupt() -> None:
        raise KeyboardInterrupt

    first._unclaimed = Meddling(True, after_pop=interrupt)
    meant: list[Waiter] = []
    with pytest.raises(KeyboardInterrupt):
        steps.queue.reserve(meant)
    assert meant == [first]
    steps.queue.return_to_front(first)
    assert steps.in_line() == [first, second]
    assert steps.reserve() is first
    steps.queue.return_to_front(first)
    steps.queue.leave(first)
    assert steps.in_line() == [second]


@pytest.mark.parametrize("seed", range(3))
def test_many_who_come_and_go_while_others_hand_on(
    steps: Steps, seed: int, frequent_thread_switches: None
) -> None:
    """Threads join and leave at random, while another one reserves waiters, and returns them or gives them a
    lease. All waiters get out of the queue, and each lease is either accepted or undone, never both.
    """
    queue = steps.queue
    stop = threading.Event()
    accepted: list[bytes] = []
    given: list[bytes] = []

    def wait(number: int) -> None:
        chance = random.Random(seed * 100 + number)
        for _ in range(150):
            waiter = steps.waiter()
            until = now_ns() + int(chance.uniform(0, 3e5))
            while now_ns() < until and not waiter.handed_leases:
                waiter.wake_event.wait(until)
            if waiter.handed_leases:
                accepted.append(waiter.handed_leases[0].token)
                waiter.accepted = True
            queue.leave(waiter)

    def hand_on() -> None:
        chance = random.Random(seed)
        count = 0
        while not stop.is_set():
            waiter = steps.reserve()
            if waiter is None:
                stop.wait(1e-5)
                continue
            if chance.random() < 0.3:
                queue.return_to_front(waiter)
                continue
            count += 1
            token = b"%d" % count
            given.append(token)
            queue.deliver(waiter, steps.lease(token))

    handing = InBackground(hand_on)
    for thread in [InBackground(lambda number=number: wait(number)) for number in range(4)]:  # type: ignore[misc]
        thread.result(30)
    stop.set()
    handing.result()
    assert steps.in_line() == []
    assert len(given) > 20
    back = set(steps.taken_back)
    assert back.isdisjoint(accepted)
    assert sorted([*back, *accepted]) == sorted(given)
