"""MultiLock: several locks together, or none of them."""

from __future__ import annotations

import random
import threading
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockNotOwned
from redbolt.local import LocalNodes
from tests.support.actors import Actors
from tests.support.clients import SLACK, eventually, raw
from tests.support.twemproxy import sharding_proxy
from tests.support.waiting import settled, ttl_queries


def multi(actors: Actors, *locks: Any, **options: Any) -> Any:
    """A multi-lock; a name stands for a plain lock."""
    made = [actors.lock("Lock", name=lock) if isinstance(lock, str) else lock for lock in locks]
    module: Any = redbolt if actors.api == "threads" else redbolt.asyncio
    return module.MultiLock(*made, **options)


def scripts(actors: Actors) -> int:
    """How many commands for several locks the server has run."""
    stats = actors.ask("INFO", "commandstats")
    return sum(stats.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in ("eval", "evalsha"))


def test_free_locks_cost_one_command(anywhere: Actors) -> None:
    lock, actor = multi(anywhere, "b", "a", "c"), anywhere.new()
    actor.do(lock.acquire)
    actor.do(lock.release)  # the server knows the scripts now
    anywhere.ask("CONFIG", "RESETSTAT")
    actor.do(lock.acquire)
    assert scripts(anywhere) == 1
    assert sorted(anywhere.ask("KEYS", "*")) == [b"a", b"b", b"c"]
    assert actor.do(lambda: lock.held)
    assert 9 < actor.do(lock.left) < 10
    actor.do(lock.release)
    assert scripts(anywhere) == 2
    anywhere.free()
    assert not actor.do(lambda: lock.held)
    with pytest.raises(LockNotOwned):
        actor.do(lock.release)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_all_or_none(actors: Actors, lock_type: str) -> None:
    names = "abcdefgh"
    lock = multi(actors, *(actors.lock(lock_type, name=name) for name in names))
    taken, one, two = actors.lock(lock_type, name="e"), actors.new(), actors.new()
    one.do(taken.acquire)
    assert not two.do(lambda: lock.acquire(blocking=False))
    assert not two.do(lambda: lock.acquire(blocking_timeout=0.1))
    eventually(lambda: actors.ask("KEYS", "*") == [b"e"])
    assert two.do(lock.locked)
    waiting = two.start(lock.acquire)
    eventually(lambda: len(actors.ask("KEYS", "*")) == 5)
    one.do(taken.release)
    assert waiting.result(5 * SLACK)
    assert two.do(lambda: lock.extend(10))
    assert two.do(lock.left) > 15
    two.do(lock.release)
    eventually(lambda: not [key for key in actors.ask("KEYS", "*") if b"latch" not in key])


@pytest.mark.slow
def test_two_never_wait_for_each_other(actors: Actors) -> None:
    """Whatever the order of the names. All increments of a number are counted."""
    everybody = [actors.new() for _ in range(6)]
    number = [0]

    def work(seed: int) -> Any:
        chance = random.Random(seed)
        orders = [chance.sample("abcd", 3) for _ in range(15)]
        locks = [multi(actors, *order) for order in orders]

        def in_thread() -> None:
            for lock in locks:
                with lock:
                    number[0] += 1

        async def in_task() -> None:
            for lock in locks:
                async with lock:
                    number[0] += 1

        return in_thread if actors.api == "threads" else in_task

    working = [actor.start(work(seed)) for seed, actor in enumerate(everybody)]
    for one in working:
        one.result(30 * SLACK)
    assert number == [90]
    actors.free()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_calls_as_in_a_model(actors: Actors, seed: int) -> None:
    """By four callers, for one to four of five names."""
    chance = random.Random(seed)
    everybody = [actors.new() for _ in range(4)]
    held: dict[int, Any] = {}
    taken: dict[int, set[str]] = {}
    for _ in range(80):
        me = chance.randrange(4)
        if me in held:
            everybody[me].do(held.pop(me).release)
            del taken[me]
        else:
            names = chance.sample("abcde", chance.randrange(1, 5))
            wanted = not any(names_of.intersection(names) for names_of in taken.values())
            lock = multi(actors, *names)
            assert everybody[me].do(lambda lock=lock: lock.acquire(blocking=False)) == wanted
            if wanted:
                held[me], taken[me] = lock, set(names)
        assert {key.decode() for key in actors.ask("KEYS", "*")} == set().union(*taken.values())
    for me, lock in held.items():
        everybody[me].do(lock.release)


def test_a_lost_one_is_reported(actors: Actors) -> None:
    lock, actor = multi(actors, "a", "b", "c"), actors.new()
    actor.do(lock.acquire)
    actors.ask("DEL", "b")
    with pytest.raises(LockLost, match="one of the locks 'a', 'b', 'c' was lost"):
        actor.do(lock.release)
    actors.free()
    assert actor.do(lock.acquire)
    actor.do(lock.release)


def test_renewed_ones_and_those_of_several_servers(engine_kind: str, valkeys: LocalNodes) -> None:
    """Of different classes, too."""
    one = redbolt.Lock(valkeys[1].url, "a", engine=engine_kind)
    two = redbolt.ReadWriteLock(valkeys[0].url, "b", engine=engine_kind)
    three = redbolt.RedLock([node.url for node in valkeys], "c", engine=engine_kind, node_timeout=1)
    lock = redbolt.MultiLock([three, two.write], one)
    with lock:
        assert all(each.lease.renewal is not None for each in lock.locks)
        assert not redbolt.Lock(valkeys[1].url, "a", engine=engine_kind).acquire(blocking=False)
    assert not lock.held
    plain = redbolt.MultiLock(*(redbolt.Lock(valkeys[0].url, name, engine=engine_kind) for name in "xyz"))
    with plain:
        assert len({each.lease.value for each in plain.locks}) == 1  # by one command
        assert all(each.lease.renewed for each in plain.locks)


def test_the_exception_of_the_block_comes_through(engine_kind: str, valkeys: LocalNodes) -> None:
    lock = redbolt.MultiLock(*(redbolt.Lock(valkeys[0].url, name, 10, engine=engine_kind) for name in "xy"))
    with pytest.raises(KeyError) as caught, lock:
        lock.locks[0].release()
        raise KeyError
    assert "not released cleanly" in caught.value.__notes__[0]
    with lock:
        blocked = redbolt.MultiLock(*lock.locks, blocking_timeout=0.05)
        failed: list[BaseException] = []

        def enter() -> None:
            try:
                blocked.__enter__()
            except redbolt.LockTimeout as error:
                failed.append(error)

        thread = threading.Thread(target=enter)
        thread.start()
        thread.join()
        assert "'x', 'y' were not acquired together" in str(failed[0])


def test_what_cannot_work(engine_kind: str, valkeys: LocalNodes) -> None:
    url = valkeys[0].url
    lock = redbolt.Lock(url, "a", engine=engine_kind)
    with pytest.raises(ValueError, match="needs at least one"):
        redbolt.MultiLock()
    with pytest.raises(ValueError, match="twice"):
        redbolt.MultiLock(lock, redbolt.Lock(url, "a", engine=engine_kind))
    with pytest.raises(TypeError, match="each member must be a lock"):
        redbolt.MultiLock(lock, redbolt.asyncio.Lock(url, "b", engine=engine_kind))  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="each member must be a lock"):
        redbolt.MultiLock(lock, "b")
    for module in (redbolt, redbolt.asyncio):
        with pytest.raises(AttributeError):
            module.MultiLock(module.Lock(url, "a", engine=engine_kind)).bloking = False  # misspelt


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
@pytest.mark.parametrize("fate", ["aged", "expired", "removed", "taken"])
def test_leases_are_fresh_after_a_wait(actors: Actors, clock: Any, lock_type: str, fate: str) -> None:
    lock = multi(actors, *(actors.lock(lock_type, name=name) for name in "ab"))
    first, second = (actors.lock(lock_type, 100, name) for name in "ab")
    other, actor = actors.new(), actors.new()
    other.do(second.acquire)
    queries = ttl_queries(actors.server)
    waiting = actor.start(lock.acquire)
    eventually(lambda: second._wait_queue.waiters and ttl_queries(actors.server) > queries)
    settled(lambda: ttl_queries(actors.server))  # the jump would time out a request that is under way
    clock(6 if fate in ("aged", "removed") else 11)
    actors.ask("PEXPIRE", "a", 4000 if fate == "aged" else 0)
    if fate == "taken":
        assert other.do(lambda: first.acquire(blocking=False))
    other.do(second.release)
    if fate == "taken":
        eventually(lambda: first._wait_queue.waiters)
        assert not actors.ask("EXISTS", "b")  # it never waits out of order
        other.do(first.release)
    assert waiting.result(5 * SLACK)
    assert actor.do(lock.left) > 5
    assert min(actors.ask("PTTL", name) for name in "ab") > 5000
    actor.do(lock.release)


@pytest.mark.slow
def test_behind_a_sharding_proxy(actors: Actors, valkeys: LocalNodes, tmp_path: Any) -> None:
    module, actor = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new()
    names = [f"item:{number}" for number in range(6)]
    with sharding_proxy(valkeys, tmp_path) as url:
        lock = module.MultiLock(module.Lock(url, name, 10, engine=actors.engine_kind) for name in names)
        assert actor.do(lock.acquire)
        assert all(actor.do(each.owned) for each in lock.locks)
        counts = [raw(node, "EXISTS", *names) for node in valkeys]
        assert max(counts) < sum(counts) == len(names)


@pytest.mark.parametrize(
    ("options", "is_at_once"),
    [({}, True), ({"sleep": 0.5}, True), ({"timeout": 20}, False), ({"fence": True}, False)],
    ids=["equal", "other sleep", "other timeout", "fence"],
)
@pytest.mark.parametrize("odd_name", ["a", "c"])
def test_the_options_decide_about_one_command_but_not_about_the_order(
    engine_kind, valkey, odd_name, options, is_at_once
):
    def member(name):
        own = options if name == odd_name else {}
        return redbolt.Lock(valkey.url, name, engine=engine_kind, **{"timeout": 10, **own})

    lock = redbolt.MultiLock(member("c"), member("a"), member("b"))
    assert [each.name for each in lock.locks] == ["a", "b", "c"]
    assert lock.groups == [(0, 1, 2)]

    with lock:
        assert (len({raw(valkey, "GET", name) for name in "abc"}) == 1) == is_at_once
    assert not raw(valkey, "EXISTS", *"abc")


@pytest.mark.parametrize("released", range(3))
def test_the_end_of_a_block_releases_the_rest(engine_kind, valkey, released):
    lock = redbolt.MultiLock(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "abc"))
    with pytest.raises(LockNotOwned), lock:
        lock.locks[released].release()

    assert not raw(valkey, "EXISTS", *"abc")
    assert not any(each._open_blocks for each in lock.locks)


def test_a_loss_that_the_release_finds_does_not_hide_the_exception_of_the_block(engine_kind, valkey):
    lock = redbolt.MultiLock(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "ab"))
    with pytest.raises(KeyError) as caught, lock:
        raw(valkey, "DEL", "b")
        raise KeyError

    assert "not released cleanly" in caught.value.__notes__[0]
    assert not raw(valkey, "EXISTS", "a")


def test_a_block_calls_the_methods_of_a_derived_class(engine_kind, valkey):
    calls = []

    class Logged(redbolt.MultiLock):
        def acquire(self):
            calls.append("acquire")
            return super().acquire()

        def release(self):
            calls.append("release")
            super().release()

    with Logged(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "ab")):
        assert raw(valkey, "EXISTS", "a", "b") == 2
    assert calls == ["acquire", "release"]
    assert not raw(valkey, "EXISTS", "a", "b")
