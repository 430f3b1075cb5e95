"""CountDownLatch, which uses the layout of Redisson's RCountDownLatch."""

from __future__ import annotations

import random

import pytest

from redbolt import NodesUnavailable, SetupError
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually


def test_latch_wakes_all_waiters_when_the_count_reaches_zero(any_server_actors: Actors) -> None:
    latch, counter = any_server_actors.latch(), any_server_actors.new()
    others = [any_server_actors.new() for _ in range(6)]
    assert counter.do(latch.wait)
    assert counter.do(lambda: latch.set_count(3))
    assert not counter.do(lambda: latch.set_count(5))
    assert any_server_actors.ask("GET", "name") == b"3"
    assert not counter.do(lambda: latch.wait(0))
    assert not counter.do(lambda: latch.wait(0.05))
    waiting = [other.start(latch.wait) for other in others]
    eventually(lambda: len(latch._lock._wait_queue.waiters) == len(others))
    assert [counter.do(latch.count_down) for _ in range(2)] == [2, 1]
    assert counter.do(latch.count) == 1
    assert not any(one.done() for one in waiting)
    assert counter.do(latch.count_down) == 0
    assert all(one.result(5 * SLACK) for one in waiting)
    assert counter.do(latch.count_down) == 0
    assert counter.do(latch.count) == 0
    any_server_actors.free()


def test_latch_can_be_reused_after_reaching_zero(actors: Actors) -> None:
    """A caller holds nothing after `wait`, so it can wait any number of times."""
    latch, one, two = actors.latch(), actors.new(), actors.new()
    for _ in range(5):
        one.do(lambda: latch.set_count(1))
        waiting = two.start(latch.wait)
        one.do(latch.count_down)
        assert waiting.result(5 * SLACK)
        assert two.do(latch.wait)


def test_latch_is_open_if_redisson_stored_a_count_of_zero(actors: Actors) -> None:
    """Redisson's trySetCount(0) leaves a key with the value 0."""
    latch, actor = actors.latch(), actors.new()
    actors.ask("SET", "name", 0)
    assert actor.do(latch.count) == 0
    assert actor.do(lambda: latch.wait(0))


def test_latch_counts_exactly_at_the_int64_maximum(actors: Actors) -> None:
    """The script must not convert the count to a Lua number, which is exact only up to 2 ** 53."""
    latch, actor = actors.latch(), actors.new()
    assert actor.do(lambda: latch.set_count((1 << 63) - 1))
    assert actor.do(latch.count_down) == (1 << 63) - 2
    assert actor.do(latch.count) == (1 << 63) - 2


def test_latch_rejects_invalid_counts_and_keys_of_another_type(actors: Actors) -> None:
    latch, actor = actors.latch(), actors.new()
    for count in (0, -1, 1 << 63):
        with pytest.raises(ValueError, match="count must be above 0"):
            actor.do(lambda count=count: latch.set_count(count))
    with pytest.raises(TypeError, match="count must be an int"):
        actor.do(lambda: latch.set_count(1.5))
    actors.ask("HSET", "name", "a", 1)
    with pytest.raises((NodesUnavailable, SetupError), match="WRONGTYPE"):
        actor.do(latch.count_down)
    actors.ask("SET", "name", "the token of a lock")
    with pytest.raises(SetupError, match="'name': its key holds no number"):
        actor.do(latch.count)
    assert repr(latch).startswith("<CountDownLatch b'name' on ")


@pytest.mark.parametrize("seed", range(2))
def test_random_latch_calls_match_a_model(actors: Actors, seed: int) -> None:
    """Four callers repeatedly set the latch, count it down and wait for it."""
    rng = random.Random(seed)
    latch, callers = actors.latch(), [actors.new() for _ in range(4)]
    count = 0
    for _ in range(100):
        me = rng.choice(callers)
        action = rng.choice(("set", "down", "down", "wait"))
        if action == "set":
            new_count = rng.randrange(1, 5)
            assert me.do(lambda new_count=new_count: latch.set_count(new_count)) == (count == 0)
            count = count or new_count
        elif action == "down":
            count = max(0, count - 1)
            assert me.do(latch.count_down) == count
        else:
            assert me.do(lambda: latch.wait(0)) == (count == 0)
        assert me.do(latch.count) == count
