"""CountDownLatch, on the data of Redisson's RCountDownLatch."""

from __future__ import annotations

import random

import pytest

from redbolt import NodesUnavailable, SetupError
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually


def test_all_who_wait_go_on_at_zero(anywhere: Actors) -> None:
    latch, counter = anywhere.latch(), anywhere.new()
    others = [anywhere.new() for _ in range(6)]
    assert counter.do(latch.wait)
    assert counter.do(lambda: latch.set_count(3))
    assert not counter.do(lambda: latch.set_count(5))
    assert anywhere.ask("GET", "name") == b"3"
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
    anywhere.free()


def test_it_can_be_used_again(actors: Actors) -> None:
    """The same caller may wait as often as it likes: it holds nothing afterwards."""
    latch, one, two = actors.latch(), actors.new(), actors.new()
    for _ in range(5):
        one.do(lambda: latch.set_count(1))
        waiting = two.start(latch.wait)
        one.do(latch.count_down)
        assert waiting.result(5 * SLACK)
        assert two.do(latch.wait)


def test_a_count_that_redisson_sets_to_zero(actors: Actors) -> None:
    """Its trySetCount(0) leaves a key, and the latch is open."""
    latch, actor = actors.latch(), actors.new()
    actors.ask("SET", "name", 0)
    assert actor.do(latch.count) == 0
    assert actor.do(lambda: latch.wait(0))


def test_a_large_count(actors: Actors) -> None:
    """A number of Lua is exact up to 2 ** 53."""
    latch, actor = actors.latch(), actors.new()
    assert actor.do(lambda: latch.set_count((1 << 63) - 1))
    assert actor.do(latch.count_down) == (1 << 63) - 2
    assert actor.do(latch.count) == (1 << 63) - 2


def test_what_cannot_work(actors: Actors) -> None:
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
def test_random_calls_as_in_a_model(actors: Actors, seed: int) -> None:
    """By four callers, who set the latch again and again."""
    chance = random.Random(seed)
    latch, everybody = actors.latch(), [actors.new() for _ in range(4)]
    count = 0
    for _ in range(100):
        me = chance.choice(everybody)
        what = chance.choice(("set", "down", "down", "wait"))
        if what == "set":
            wanted = chance.randrange(1, 5)
            assert me.do(lambda wanted=wanted: latch.set_count(wanted)) == (count == 0)
            count = count or wanted
        elif what == "down":
            count = max(0, count - 1)
            assert me.do(latch.count_down) == count
        else:
            assert me.do(lambda: latch.wait(0)) == (count == 0)
        assert me.do(latch.count) == count
