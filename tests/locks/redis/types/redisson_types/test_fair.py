"""FairLock serves waiters in arrival order across processes, using the layout of Redisson's RFairLock."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import ExitStack
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost
from redbolt.local import LocalNode
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw
from tests.support.programs import expect, program

QUEUE, DEADLINES = "redisson_lock_queue:{name}", "redisson_lock_timeout:{name}"
REDISSON_OWNER = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"


def test_fair_lock_is_granted_in_arrival_order(actors: Actors) -> None:
    lock, holder, others = actors.lock("FairLock"), actors.new(), [actors.new() for _ in range(8)]
    assert lock.waiting == "channel"
    holder.do(lock.acquire)
    acquiring = []
    for position, other in enumerate(others):
        acquiring.append(other.start(lock.acquire))
        eventually(lambda position=position: actors.ask("LLEN", QUEUE) == position + 1)
    assert holder.do(lambda: actors.lock("FairLock").locked()) is not None
    holder.do(lock.release)
    for position, other in enumerate(others):
        assert acquiring[position].result(5 * SLACK)
        assert not any(later.done() for later in acquiring[position + 1 :])
        other.do(lock.release)
    actors.free()


def test_successive_waits_share_a_connection_until_it_has_been_silent(actors: Actors, clock: Any) -> None:
    lock = actors.lock("FairLock")
    holder = actors.new()
    waiter = actors.new()

    def is_subscribed() -> bool:
        first = actors.ask("LINDEX", QUEUE, 0) or b""
        return bool(actors.ask("PUBSUB", "NUMSUB", b"redisson_lock__channel:{name}:" + first)[1])

    def wait_once() -> None:
        holder.do(lock.acquire)
        acquiring = waiter.start(lock.acquire)
        eventually(is_subscribed)
        holder.do(lock.release)
        assert acquiring.result(5 * SLACK)
        waiter.do(lock.release)

    wait_once()
    wait_once()
    assert b" sub=2 " in actors.ask("CLIENT", "LIST")
    clock(6)
    wait_once()
    eventually(lambda: len(actors.ask("PUBSUB", "CHANNELS")) == 1)


def test_connection_that_gets_only_replies_is_replaced(actors: Actors, clock: Any) -> None:
    """It may be on a server that the other connections have left, as after a switch behind a proxy."""
    lock = actors.lock("FairLock")
    waiter = actors.new()
    actors.ask("HSET", "name", REDISSON_OWNER, 1)

    def subscribers() -> set[bytes]:
        return {line.split()[0] for line in actors.ask("CLIENT", "LIST", "TYPE", "pubsub").splitlines()}

    def wait_in_vain() -> set[bytes]:
        assert not waiter.do(lambda: lock.acquire(blocking_timeout=0.05))
        return subscribers()

    first = eventually(wait_in_vain)
    for _ in range(2):
        clock(3)
        wait_in_vain()
    eventually(lambda: wait_in_vain() and subscribers().isdisjoint(first), 2)


def test_new_caller_cannot_overtake_a_queued_waiter(actors: Actors) -> None:
    """The lock is free, but the first waiter in the queue is about to acquire it."""
    actors.ask("RPUSH", QUEUE, REDISSON_OWNER)
    actors.ask("ZADD", DEADLINES, int(time.time() * 1000) + 60_000, REDISSON_OWNER)
    lock, actor = actors.lock("FairLock"), actors.new()
    assert not actor.do(lambda: lock.acquire(blocking=False))
    assert not actor.do(lambda: lock.acquire(blocking_timeout=0.1))
    eventually(lambda: actors.ask("LRANGE", QUEUE, 0, -1) == [REDISSON_OWNER.encode()])
    assert actors.ask("EXISTS", "name") == 0


@pytest.mark.parametrize("timeout", [0, 0.00001])
def test_acquire_with_near_zero_timeout_succeeds_only_if_the_fair_lock_is_free(
    actors: Actors, timeout: float
) -> None:
    lock, one, two = actors.lock("FairLock"), actors.new(), actors.new()
    one.do(lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking_timeout=timeout))
    one.do(lock.release)
    assert two.do(lambda: lock.acquire(blocking_timeout=timeout))
    two.do(lock.release)
    actors.free()


def test_timed_out_waiter_leaves_the_queue(actors: Actors, clock) -> None:
    lock = actors.lock("FairLock", timeout=60, node_timeout=30)
    one, two, three = actors.new(), actors.new(), actors.new()
    one.do(lock.acquire)
    giving_up = two.start(lambda: lock.acquire(blocking_timeout=10))
    eventually(lambda: actors.ask("LLEN", QUEUE) == 1)
    waiting = three.start(lock.acquire)
    eventually(lambda: actors.ask("LLEN", QUEUE) == 2)
    clock(10)
    assert not giving_up.result(5 * SLACK)
    eventually(lambda: actors.ask("LLEN", QUEUE) == 1)
    one.do(lock.release)
    assert waiting.result(5 * SLACK)
    three.do(lock.release)
    actors.free()


@pytest.mark.parametrize(
    "write", [("SET", "token"), ("ZADD", 1, "permit"), ("RPUSH", "item"), ("SADD", "item"), ("HSET", "a", 1)]
)
def test_waiter_that_gives_up_leaves_the_queue_whatever_holds_the_name(
    actors: Actors, clock, write: tuple[Any, ...]
) -> None:
    actors.ask(write[0], "name", *write[1:])
    lock = actors.lock("FairLock", node_timeout=30)
    giving_up = actors.new().start(lambda: lock.acquire(blocking_timeout=10))
    eventually(lambda: actors.ask("LLEN", QUEUE) == 1)
    clock(10)
    assert not giving_up.result(5 * SLACK)
    eventually(lambda: actors.ask("KEYS", "*") == [b"name"])

    lock = actors.lock("FairLock", retry=redbolt.Retry(count=2))
    assert not actors.new().do(lock.acquire)
    eventually(lambda: actors.ask("KEYS", "*") == [b"name"])


def test_cancelled_waiter_leaves_the_queue_while_a_plain_lock_holds_the_name(
    engine_kind: str, valkey: LocalNode
) -> None:
    async def cancel_waiter() -> None:
        waiter = asyncio.create_task(
            redbolt.asyncio.FairLock(valkey.url, "name", engine=engine_kind).acquire()
        )
        await asyncio.to_thread(eventually, lambda: raw(valkey, "LLEN", QUEUE) == 1)
        waiter.cancel()
        await asyncio.wait([waiter])
        await asyncio.to_thread(eventually, lambda: raw(valkey, "KEYS", "*") == [b"name"])

    raw(valkey, "SET", "name", "token")
    asyncio.run(cancel_waiter())


@pytest.mark.slow
def test_dead_first_waiter_is_skipped_three_seconds_after_the_release(actors: Actors) -> None:
    """A Redisson client is first in the queue and never acquires, so its entry expires 3 seconds after the
    release.
    """
    lock, one, two = actors.lock("FairLock"), actors.new(), actors.new()
    one.do(lock.acquire)
    actors.ask("RPUSH", QUEUE, REDISSON_OWNER)
    actors.ask("ZADD", DEADLINES, int(time.time() * 1000) + 300_000, REDISSON_OWNER)
    waiting = two.start(lock.acquire)
    eventually(lambda: actors.ask("LLEN", QUEUE) == 2)
    released = time.monotonic()
    one.do(lock.release)
    assert waiting.result(15 * SLACK)
    assert 2.9 < time.monotonic() - released < 3 + 2 * SLACK
    two.do(lock.release)
    actors.free()


def test_queue_entries_stay_valid_after_redisson_waiters_ahead_are_served(actors: Actors) -> None:
    """The Redisson clients have waited for two minutes. When each one acquires the lock, it subtracts its
    wait time of 5 minutes from the deadlines of all other entries.
    """
    lock, one, two, three = actors.lock("FairLock"), actors.new(), actors.new(), actors.new()
    one.do(lock.acquire)
    for position in (1, 2):
        actors.ask("RPUSH", QUEUE, f"{REDISSON_OWNER}{position}")
        actors.ask(
            "ZADD",
            DEADLINES,
            int(time.time() * 1000) - 120_000 + position * 300_000,
            f"{REDISSON_OWNER}{position}",
        )
    waiting = []
    for position, actor in enumerate((two, three)):
        waiting.append(actor.start(lock.acquire))
        eventually(lambda position=position: actors.ask("LLEN", QUEUE) == 3 + position)
    serve_two_waiters = """
        for _ = 1, 2 do
          redis.call('zrem', KEYS[2], redis.call('lpop', KEYS[1]))
          for _, other in ipairs(redis.call('zrange', KEYS[2], 0, -1)) do
            redis.call('zincrby', KEYS[2], -300000, other)
          end
        end
        return redis.call('zrange', KEYS[2], 0, -1, 'WITHSCORES')"""
    _, deadline_ms, _, last_deadline_ms = actors.ask("EVAL", serve_two_waiters, 2, QUEUE, DEADLINES)
    assert 0 < int(deadline_ms) - time.time() * 1000 <= 3000
    assert 0 < int(last_deadline_ms) - time.time() * 1000 <= 3000
    one.do(lock.release)
    assert waiting[0].result(5 * SLACK)
    assert not waiting[1].done()
    two.do(lock.release)
    assert waiting[1].result(5 * SLACK)
    three.do(lock.release)
    actors.free()


def test_fair_lock_is_reentrant_and_force_unlock_wakes_the_next_waiter(actors: Actors) -> None:
    lock, one, two = actors.lock("FairLock"), actors.new(), actors.new()
    assert one.do(lock.acquire)
    assert one.do(actors.lock("FairLock").acquire)
    assert one.do(lambda: lock.hold_count) == 2
    assert list(actors.ask("HGETALL", "name").values()) == [b"2"]
    waiting = two.start(lock.acquire)
    eventually(lambda: actors.ask("LLEN", QUEUE) == 1)
    assert actors.new().do(lock.force_unlock)
    assert waiting.result(5 * SLACK)
    with pytest.raises(LockLost):
        one.do(lock.release)
    two.do(lock.release)
    actors.free()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_fair_lock_calls_match_a_fifo_model(actors: Actors, seed: int) -> None:
    """Six callers queue, release, and queue again. Some time out and leave the queue."""
    rng = random.Random(seed)
    lock, callers = actors.lock("FairLock"), [actors.new() for _ in range(6)]
    queue: list[tuple[int, Any]] = []  # the first entry holds the lock
    for _ in range(60):
        idle = [me for me in range(6) if me not in [who for who, _ in queue]]
        if idle and (not queue or rng.random() < 0.6):
            me = rng.choice(idle)
            if queue and rng.random() < 0.3:
                assert not callers[me].do(lambda: lock.acquire(blocking_timeout=0.05))
                eventually(lambda: actors.ask("LLEN", QUEUE) == len(queue) - 1)
                continue
            queue.append((me, callers[me].start(lock.acquire)))
            eventually(lambda: actors.ask("LLEN", QUEUE) == len(queue) - 1)
        else:
            callers[queue.pop(0)[0]].do(lock.release)
        if queue:
            assert queue[0][1].result(5 * SLACK)
            assert not any(waiting.done() for _, waiting in queue[1:])
    while queue:
        me, acquiring = queue.pop(0)
        assert acquiring.result(5 * SLACK)
        callers[me].do(lock.release)
    actors.free()


def test_fair_lock_transaction_raises_type_error(actors: Actors) -> None:
    with pytest.raises(TypeError, match="a FairLock has no transactions"):
        actors.lock("FairLock").transaction("stock")


@pytest.mark.slow
def test_hundred_waiters_in_ten_processes_are_served_in_order(engine_kind: str, valkey: LocalNode) -> None:
    """Ten of the waiters are killed, which delays the others by at most 3 seconds in total."""
    rng = random.Random(1)
    with ExitStack() as stack:
        processes = [
            stack.enter_context(
                program("fair", "queue", url=valkey.url, engine_kind=engine_kind, limit=60 * SLACK)
            )
            for _ in range(10)
        ]
        for process in processes:
            expect(process, "ready")
        lock = redbolt.FairLock(valkey.url, "name", 60 * SLACK, engine=engine_kind)
        lock.acquire()
        order = [number % 10 for number in range(100)]
        rng.shuffle(order)
        for position, number in enumerate(order):
            stdin = processes[number].stdin
            assert stdin is not None
            stdin.write(f"{position}\n")
            stdin.flush()
            eventually(lambda position=position: raw(valkey, "LLEN", QUEUE) == position + 1)
        processes[0].kill()
        released = time.monotonic()
        lock.release()
        served = [position for position, number in enumerate(order) if number]
        eventually(lambda: raw(valkey, "LLEN", "order") == len(served), 20, "all waiters have acquired")
        assert [int(position) for position in raw(valkey, "LRANGE", "order", 0, -1)] == served
        print(f"{time.monotonic() - released:.1f} s")
        assert time.monotonic() - released < 3 + 7 * SLACK
