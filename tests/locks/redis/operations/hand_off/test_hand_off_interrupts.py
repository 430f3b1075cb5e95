"""Interrupts and timeouts during a hand-off."""

from __future__ import annotations

import json
import random
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import redbolt
from redbolt import LockNotOwned
from redbolt._base.clock import now_ns
from redbolt._locks.redis.operations import hand_off
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.operations.hand_off.helpers import LONG_TIMEOUT, renewing_lock
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import SLACK, eventually
from tests.support.deployments import LOCK_TYPES, NAME, Deployment
from tests.support.programs import finish, program
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.signals import Interrupted
from tests.support.waiters import AnyLock, Holder, Waiters, assert_no_keys_left, token_on


@contextmanager
def main_thread_interrupter() -> Iterator[Callable[[], None]]:
    """Yields a function that interrupts the main thread."""
    main = threading.main_thread().ident
    assert main is not None

    def raise_interrupt(number: int, frame: object) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGUSR1, raise_interrupt)
    try:
        yield lambda: signal.pthread_kill(main, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_an_interrupted_waiter_leaves_the_queue(deployment: Deployment, waiters: Waiters) -> None:
    """The waiter is interrupted once at the head of the queue, and once behind another waiter."""
    deployment.take()
    for ahead in (0, 1):
        waiters.join_all(range(ahead))
        lock = deployment.lock()

        def interrupt_when_ready(ahead: int = ahead) -> None:
            eventually(lambda: waiters.size == ahead + 1)
            waiters.wait_until_listening()
            send_interrupt()

        with main_thread_interrupter() as send_interrupt:
            interrupter = InBackground(interrupt_when_ready)
            with pytest.raises(Interrupted):
                lock.acquire()
        interrupter.result()
        assert lock.lease is None
        assert waiters.size == ahead
    waiters.join(1)
    deployment.free()
    waiters.end()
    assert waiters.served == [0, 1]


@pytest.mark.parametrize("others", [0, 2])
def test_lock_is_passed_on_if_the_recipient_is_interrupted_during_the_hand_off(
    engine_kind: str, valkey: LocalNode, others: int
) -> None:
    """The waiter has left when the reply arrives: the lock is handed to the next waiter, or released."""
    with FaultProxy(valkey) as proxy:

        def make_lock(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG_TIMEOUT, **options
            )

        waiters = Waiters(make_lock)
        holder = Holder(make_lock())
        lock = make_lock()

        def interrupt_when_ready() -> None:
            eventually(lambda: waiters.size == 1)
            waiters.join_all(range(others))
            proxy.hold("down")
            holder.start_release()
            eventually(lambda: token_on(valkey) != holder.token)
            send_interrupt()

        with main_thread_interrupter() as send_interrupt:
            interrupter = InBackground(interrupt_when_ready)
            with pytest.raises(Interrupted):
                lock.acquire()
        interrupter.result()
        assert lock.lease is None
        proxy.clear_faults()
        holder.releasing.result()
        assert waiters.end() == [True] * others
        assert waiters.served == list(range(others))
        assert not waiters.queue.is_held_in_process()
        assert_no_keys_left([valkey])


def test_an_interrupted_hand_off_frees_a_node_that_it_has_not_reached(engine_kind, valkeys, monkeypatch):
    """The quorum is reached before the connection to the fifth node has opened."""
    monkeypatch.setattr(hand_off, "Attempt", partial(hand_off.Attempt, nodes=0b01111))
    monkeypatch.setattr(hand_off, "_restore", Mock(side_effect=Interrupted))
    with Deployment("RedLock", engine_kind, list(valkeys)) as deployment:
        lock, waiters = deployment.lock(timeout=60), Waiters(deployment.lock)
        while lock.acquire() and token_on(valkeys[4]) != lock.lease.value:
            lock.release()
        waiters.join(0)
        with pytest.raises(Interrupted):
            lock.release()
        assert waiters.end() == [True]
        assert_no_keys_left(deployment.servers)


def test_waiter_that_times_out_during_a_hand_off_still_gets_the_lock(
    engine_kind: str, valkey: LocalNode
) -> None:
    """The waiter awaits the hand-off's result despite its timeout. The waiter behind it is also served."""
    with FaultProxy(valkey) as proxy:

        def make_lock(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG_TIMEOUT, **options
            )

        waiters = Waiters(make_lock)
        holder = Holder(make_lock())
        wait_timeout = 0.15 * SLACK
        started = now_ns()
        waiters.join(0, blocking_timeout=wait_timeout)
        waiters.join(1)
        proxy.hold("down")
        holder.start_release()
        eventually(lambda: token_on(valkey) != holder.token)
        eventually(lambda: now_ns() > started + (wait_timeout + 0.02) * 1e9)
        assert waiters.threads[0].is_alive()
        proxy.clear_faults()
        holder.releasing.result()
        assert waiters.end() == [True, True]
        assert waiters.served == [0, 1]
        assert_no_keys_left([valkey])


def test_waiter_gets_the_lock_if_the_releaser_is_interrupted_before_the_reply(
    engine_kind: str, valkey: LocalNode
) -> None:
    """The interrupted release can also be retried."""
    with FaultProxy(valkey) as proxy:

        def make_lock(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG_TIMEOUT, **options
            )

        waiters = Waiters(make_lock)
        lock = make_lock()
        lock.acquire()
        assert lock.lease is not None
        old = lock.lease.token
        waiters.join_all(range(2))
        proxy.hold("down")

        def interrupt_when_ready() -> None:
            eventually(lambda: token_on(valkey) != old)
            send_interrupt()

        with main_thread_interrupter() as send_interrupt:
            interrupter = InBackground(interrupt_when_ready)
            with pytest.raises(Interrupted):
                lock.release()
        interrupter.result()
        assert not lock.held
        proxy.clear_faults()
        lock.release()
        assert waiters.end() == [True, True]
        assert waiters.served == [0, 1]
        assert_no_keys_left([valkey])


def sample_points(seen: list[Any], outside: int = 150, inside: int = 25) -> list[Any]:
    """Sample the interrupt points in ``seen``, both outside and inside the pure engine."""
    pure = [at for at in seen if "/_redis/pure/" in at[0].co_filename]
    others = [at for at in seen if "/_redis/pure/" not in at[0].co_filename]
    assert len(others) > 20
    return random.sample(others, min(outside, len(others))) + random.sample(pure, min(inside, len(pure)))


@pytest.mark.parametrize("lease_kind", ["fixed", "renewed"])
@pytest.mark.slow
def test_waiter_gets_the_lock_if_the_release_is_interrupted_at_any_instruction(
    deployment: Deployment, lease_kind: str
) -> None:
    """No key is left afterwards."""

    def make_lock(name: str) -> AnyLock:
        return renewing_lock(deployment, name=name) if lease_kind == "renewed" else deployment.lock(name)

    def prepare(name: str) -> tuple[AnyLock, Waiters]:
        lock, waiters = make_lock(name), Waiters(lambda: make_lock(name))
        lock.acquire()
        waiters.join(0)
        return lock, waiters

    for _ in range(2):  # the first run also fills caches and loads scripts
        lock, waiters = prepare("first")
        with Interrupt() as dry_run:
            lock.release()
        waiters.end()
    for at in sample_points(dry_run.seen):
        kinds: list[type[LockNotOwned]] = []
        lock, waiters = prepare("name")
        run_with_interrupt(at, lock.release)
        assert not lock.held or lock.owned(), at
        if lock.lease is not None:
            try:
                lock.release()
            except LockNotOwned as problem:
                kinds.append(type(problem))
        assert kinds in ([], [LockNotOwned]), at
        assert not lock.held
        try:
            assert waiters.threads[0].result(2) is True, at
        except TimeoutError:
            raise AssertionError(f"the queued waiter was never woken: {at}") from None
        assert waiters.size == 0, at
        assert not waiters.queue.is_held_in_process(), at
    assert_no_keys_left(deployment.servers)


@pytest.mark.slow
@pytest.mark.parametrize("lease_kind", ["fixed", "renewed"])
def test_an_interrupt_during_a_hand_off_leaves_the_lock_usable(
    deployment: Deployment, lease_kind: str
) -> None:
    """The interrupt hits around the time of the hand-off: the lock is released, or the waiter holds it."""

    def make_lock() -> AnyLock:
        return renewing_lock(deployment) if lease_kind == "renewed" else deployment.lock()

    queue = make_lock()._wait_queue

    def acquire_by_hand_off(at: Any) -> tuple[bool, AnyLock, list[Any]]:
        """Acquire the lock while another thread holds it, which releases it as soon as the caller waits."""
        over = threading.Event()
        holder = Holder(make_lock())

        def release() -> None:
            eventually(lambda: queue.waiters or over.is_set())
            holder.start_release().result()

        releasing = InBackground(release)
        lock = make_lock()
        seen: list[Any] = []
        was_interrupted = False
        try:
            with Interrupt(at) as tracer:
                lock.acquire()
        except KeyboardInterrupt:
            was_interrupted = True
        finally:
            seen = tracer.seen
            over.set()
            releasing.result()
        return was_interrupted, lock, seen

    points: list[Any] = []
    for _ in range(2):
        _, lock, points = acquire_by_hand_off(None)
        lock.release()
    for at in sample_points(points):
        was_interrupted, lock, _ = acquire_by_hand_off(at)
        if was_interrupted:
            assert lock.lease is None, at
        else:
            lock.release()
        assert not queue.waiters, at
        assert not queue.is_held_in_process(), at
        other = Waiters(make_lock)
        assert other.join(0, blocking_timeout=2 * SLACK).result() is True, at
    assert_no_keys_left(deployment.servers)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["acquire", "release"])
@pytest.mark.parametrize("lease_kind", ["fixed", "renewed"])
@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
def test_random_interrupts_during_hand_offs_leave_a_consistent_state(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, lease_kind: str, call: str
) -> None:
    urls = [server.url for server in valkeys][: LOCK_TYPES[lock_type]]
    span = 0.002 if call == "acquire" else 0.0004
    arguments: dict[str, Any] = {
        "lock_type": lock_type,
        "urls": urls,
        "engine_kind": engine_kind,
        "call": call,
    }
    arguments["renewed"] = lease_kind == "renewed"
    with program("local_queues", "interrupted", times=250, span=span * SLACK, **arguments) as process:
        result = json.loads(finish(process, 60))
    assert result["wrong"] == []
    assert result["hit"] > 20
    assert min(result["served"]) > 10
