"""FairLock: the order of arrival across processes, on the data of Redisson's RFairLock."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack
from typing import Any

import pytest

import redbolt
from redbolt import LockLost
from redbolt.local import LocalNode
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw
from tests.support.programs import expect, program

QUEUE, PLACES = "redisson_lock_queue:{name}", "redisson_lock_timeout:{name}"
JAVA = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"


def test_it_goes_to_those_who_wait_in_their_order(actors: Actors) -> None:
    lock, holder, others = actors.lock("FairLock"), actors.new(), [actors.new() for _ in range(8)]
    assert lock.waiting == "channel"
    holder.do(lock.acquire)
    acquiring = []
    for place, other in enumerate(others):
        acquiring.append(other.start(lock.acquire))
        eventually(lambda place=place: actors.ask("LLEN", QUEUE) == place + 1)
    assert holder.do(lambda: actors.lock("FairLock").locked()) is not None
    holder.do(lock.release)
    for place, other in enumerate(others):
        assert acquiring[place].result(5 * SLACK)
        assert not any(later.done() for later in acquiring[place + 1 :])
        other.do(lock.release)
    actors.free()


def test_somebody_who_does_not_wait_does_not_go_first(actors: Actors) -> None:
    """Even while the lock is free: the first one in the queue is about to come."""
    actors.ask("RPUSH", QUEUE, JAVA)
    actors.ask("ZADD", PLACES, int(time.time() * 1000) + 60_000, JAVA)
    lock, actor = actors.lock("FairLock"), actors.new()
    assert not actor.do(lambda: lock.acquire(blocking=False))
    assert not actor.do(lambda: lock.acquire(blocking_timeout=0.1))
    eventually(lambda: actors.ask("LRANGE", QUEUE, 0, -1) == [JAVA.encode()])
    assert actors.ask("EXISTS", "name") == 0


@pytest.mark.parametrize("timeout", [0, 0.00001])
def test_a_waiter_without_time_for_a_place_is_refused(actors: Actors, timeout: float) -> None:
    lock, one, two = actors.lock("FairLock"), actors.new(), actors.new()
    one.do(lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking_timeout=timeout))
    one.do(lock.release)
    assert two.do(lambda: lock.acquire(blocking_timeout=timeout))
    two.do(lock.release)
    actors.free()


def test_a_waiter_that_gives_up_leaves_the_queue(actors: Actors, clock) -> None:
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


@pytest.mark.slow
def test_the_first_one_is_told_and_a_dead_one_is_passed_over(actors: Actors) -> None:
    """A client of Redisson is the first, and never comes: it has 3 seconds from the release on."""
    lock, one, two = actors.lock("FairLock"), actors.new(), actors.new()
    one.do(lock.acquire)
    actors.ask("RPUSH", QUEUE, JAVA)
    actors.ask("ZADD", PLACES, int(time.time() * 1000) + 300_000, JAVA)
    waiting = two.start(lock.acquire)
    eventually(lambda: actors.ask("LLEN", QUEUE) == 2)
    released = time.monotonic()
    one.do(lock.release)
    assert waiting.result(15 * SLACK)
    assert 2.9 < time.monotonic() - released < 3 + 2 * SLACK
    two.do(lock.release)
    actors.free()


def test_a_place_behind_clients_of_redisson_outlives_their_turns(actors: Actors) -> None:
    """They have waited for two minutes. Each takes its patience of 5 minutes off all other places."""
    lock, one, two, three = actors.lock("FairLock"), actors.new(), actors.new(), actors.new()
    one.do(lock.acquire)
    for place in (1, 2):
        actors.ask("RPUSH", QUEUE, f"{JAVA}{place}")
        actors.ask("ZADD", PLACES, int(time.time() * 1000) - 120_000 + place * 300_000, f"{JAVA}{place}")
    waiting = []
    for place, actor in enumerate((two, three)):
        waiting.append(actor.start(lock.acquire))
        eventually(lambda place=place: actors.ask("LLEN", QUEUE) == 3 + place)
    turns = """
        for _ = 1, 2 do
          redis.call('zrem', KEYS[2], redis.call('lpop', KEYS[1]))
          for _, other in ipairs(redis.call('zrange', KEYS[2], 0, -1)) do
            redis.call('zincrby', KEYS[2], -300000, other)
          end
        end
        return redis.call('zrange', KEYS[2], 0, -1, 'WITHSCORES')"""
    _, ends, _, last_ends = actors.ask("EVAL", turns, 2, QUEUE, PLACES)
    assert 0 < int(ends) - time.time() * 1000 <= 3000
    assert 0 < int(last_ends) - time.time() * 1000 <= 3000
    one.do(lock.release)
    assert waiting[0].result(5 * SLACK)
    assert not waiting[1].done()
    two.do(lock.release)
    assert waiting[1].result(5 * SLACK)
    three.do(lock.release)
    actors.free()


def test_it_is_reentrant_and_can_be_taken_by_force(actors: Actors) -> None:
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
def test_random_turns_as_in_a_model(actors: Actors, seed: int) -> None:
    """Six holders queue, release, and queue again. Some leave the queue because their time is over."""
    chance = random.Random(seed)
    lock, everybody = actors.lock("FairLock"), [actors.new() for _ in range(6)]
    queue: list[tuple[int, Any]] = []  # the first one has the lock
    for _ in range(60):
        idle = [me for me in range(6) if me not in [who for who, _ in queue]]
        if idle and (not queue or chance.random() < 0.6):
            me = chance.choice(idle)
            if queue and chance.random() < 0.3:
                assert not everybody[me].do(lambda: lock.acquire(blocking_timeout=0.05))
                eventually(lambda: actors.ask("LLEN", QUEUE) == len(queue) - 1)
                continue
            queue.append((me, everybody[me].start(lock.acquire)))
            eventually(lambda: actors.ask("LLEN", QUEUE) == len(queue) - 1)
        else:
            everybody[queue.pop(0)[0]].do(lock.release)
        if queue:
            assert queue[0][1].result(5 * SLACK)
            assert not any(waiting.done() for _, waiting in queue[1:])
    while queue:
        me, acquiring = queue.pop(0)
        assert acquiring.result(5 * SLACK)
        everybody[me].do(lock.release)
    actors.free()


def test_it_has_no_transactions(actors: Actors) -> None:
    with pytest.raises(TypeError, match="a FairLock has no transactions"):
        actors.lock("FairLock").transaction("stock")


@pytest.mark.slow
def test_a_hundred_waiters_in_ten_processes(engine_kind: str, valkey: LocalNode) -> None:
    """They are served in order. Ten of them that are killed cost the others no more than 3 seconds in all."""
    chance = random.Random(1)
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
        chance.shuffle(order)
        for place, number in enumerate(order):
            stdin = processes[number].stdin
            assert stdin is not None
            stdin.write(f"{place}\n")
            stdin.flush()
            eventually(lambda place=place: raw(valkey, "LLEN", QUEUE) == place + 1)
        processes[0].kill()
        released = time.monotonic()
        lock.release()
        served = [place for place, number in enumerate(order) if number]
        eventually(lambda: raw(valkey, "LLEN", "order") == len(served), 20, "all were served")
        assert [int(place) for place in raw(valkey, "LRANGE", "order", 0, -1)] == served
        print(f"{time.monotonic() - released:.1f} s")
        assert time.monotonic() - released < 3 + 7 * SLACK
