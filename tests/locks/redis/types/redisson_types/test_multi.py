"""MultiLock acquires all of its members or none."""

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
from tests.support.deployments import stable_count, ttl_queries
from tests.support.twemproxy import sharding_proxy


def make_multi_lock(actors: Actors, *locks: Any, **options: Any) -> Any:
    """Create a MultiLock. A string argument becomes a plain `Lock` with that name."""
    members = [actors.lock("Lock", name=lock) if isinstance(lock, str) else lock for lock in locks]
    module: Any = redbolt if actors.api == "threads" else redbolt.asyncio
    return module.MultiLock(*members, **options)


def script_calls(actors: Actors) -> int:
    """Return how many scripts the server has run. One script handles several members."""
    stats = actors.ask("INFO", "commandstats")
    return sum(stats.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in ("eval", "evalsha"))


def test_uncontended_multi_lock_uses_one_command_per_acquire_and_release(any_server_actors: Actors) -> None:
    lock, actor = make_multi_lock(any_server_actors, "b", "a", "c"), any_server_actors.new()
    actor.do(lock.acquire)
    actor.do(lock.release)  # this warm-up loads the scripts into the server
    any_server_actors.ask("CONFIG", "RESETSTAT")
    actor.do(lock.acquire)
    assert script_calls(any_server_actors) == 1
    assert sorted(any_server_actors.ask("KEYS", "*")) == [b"a", b"b", b"c"]
    assert actor.do(lambda: lock.held)
    assert 9 < actor.do(lock.left) < 10
    actor.do(lock.release)
    assert script_calls(any_server_actors) == 2
    any_server_actors.free()
    assert not actor.do(lambda: lock.held)
    with pytest.raises(LockNotOwned):
        actor.do(lock.release)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_multi_lock_acquires_all_members_or_none(actors: Actors, lock_type: str) -> None:
    names = "abcdefgh"
    lock = make_multi_lock(actors, *(actors.lock(lock_type, name=name) for name in names))
    held_lock, one, two = actors.lock(lock_type, name="e"), actors.new(), actors.new()
    one.do(held_lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking=False))
    assert not two.do(lambda: lock.acquire(blocking_timeout=0.1))
    eventually(lambda: actors.ask("KEYS", "*") == [b"e"])
    assert two.do(lock.locked)
    waiting = two.start(lock.acquire)
    eventually(lambda: len(actors.ask("KEYS", "*")) == 5)
    one.do(held_lock.release)
    assert waiting.result(5 * SLACK)
    assert two.do(lambda: lock.extend(10))
    assert two.do(lock.left) > 15
    two.do(lock.release)
    eventually(lambda: not [key for key in actors.ask("KEYS", "*") if b"latch" not in key])


@pytest.mark.slow
def test_overlapping_multi_locks_do_not_deadlock(actors: Actors) -> None:
    """The callers list the names in random order. No increment of the shared counter is lost."""
    callers = [actors.new() for _ in range(6)]
    number = [0]

    def work(seed: int) -> Any:
        rng = random.Random(seed)
        orders = [rng.sample("abcd", 3) for _ in range(15)]
        locks = [make_multi_lock(actors, *order) for order in orders]

        def in_thread() -> None:
            for lock in locks:
                with lock:
                    number[0] += 1

        async def in_task() -> None:
            for lock in locks:
                async with lock:
                    number[0] += 1

        return in_thread if actors.api == "threads" else in_task

    working = [actor.start(work(seed)) for seed, actor in enumerate(callers)]
    for one in working:
        one.result(30 * SLACK)
    assert number == [90]
    actors.free()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_multi_lock_calls_match_a_model(actors: Actors, seed: int) -> None:
    """Four callers each lock one to four of five names."""
    rng = random.Random(seed)
    callers = [actors.new() for _ in range(4)]
    held: dict[int, Any] = {}
    held_names: dict[int, set[str]] = {}
    for _ in range(80):
        me = rng.randrange(4)
        if me in held:
            callers[me].do(held.pop(me).release)
            del held_names[me]
        else:
            names = rng.sample("abcde", rng.randrange(1, 5))
            should_acquire = not any(other_names.intersection(names) for other_names in held_names.values())
            lock = make_multi_lock(actors, *names)
            assert callers[me].do(lambda lock=lock: lock.acquire(blocking=False)) == should_acquire
            if should_acquire:
                held[me], held_names[me] = lock, set(names)
        assert {key.decode() for key in actors.ask("KEYS", "*")} == set().union(*held_names.values())
    for me, lock in held.items():
        callers[me].do(lock.release)


def test_multi_lock_release_raises_lock_lost_if_a_member_was_lost(actors: Actors) -> None:
    lock, actor = make_multi_lock(actors, "a", "b", "c"), actors.new()
    actor.do(lock.acquire)
    actors.ask("DEL", "b")
    with pytest.raises(LockLost, match="one of the locks 'a', 'b', 'c' was lost"):
        actor.do(lock.release)
    actors.free()
    assert actor.do(lock.acquire)
    actor.do(lock.release)


def test_multi_lock_renews_members_on_the_same_or_different_servers(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """The members may also be of different classes."""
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
        assert len({each.lease.value for each in plain.locks}) == 1  # one command acquired all members
        assert all(each.lease.renewed for each in plain.locks)


def test_multi_lock_block_propagates_body_exceptions_and_raises_on_timeout(
    engine_kind: str, valkeys: LocalNodes
) -> None:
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


def test_multi_lock_rejects_invalid_members_and_unknown_attributes(
    engine_kind: str, valkeys: LocalNodes
) -> None:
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
            module.MultiLock(module.Lock(url, "a", engine=engine_kind)).bloking = False  # deliberate typo


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
@pytest.mark.parametrize("lease_state", ["aged", "expired", "removed", "taken"])
def test_multi_lock_refreshes_earlier_members_after_waiting_for_a_later_member(
    actors: Actors, clock: Any, lock_type: str, lease_state: str
) -> None:
    lock = make_multi_lock(actors, *(actors.lock(lock_type, name=name) for name in "ab"))
    first, second = (actors.lock(lock_type, 100, name) for name in "ab")
    other, actor = actors.new(), actors.new()
    other.do(second.acquire)
    queries = ttl_queries(actors.server)
    waiting = actor.start(lock.acquire)
    eventually(lambda: second._wait_queue.waiters and ttl_queries(actors.server) > queries)
    stable_count(lambda: ttl_queries(actors.server))  # the clock jump would time out a request in flight
    clock(6 if lease_state in ("aged", "removed") else 11)
    actors.ask("PEXPIRE", "a", 4000 if lease_state == "aged" else 0)
    if lease_state == "taken":
        assert other.do(lambda: first.acquire(blocking=False))
    other.do(second.release)
    if lease_state == "taken":
        eventually(lambda: first._wait_queue.waiters)
        assert not actors.ask("EXISTS", "b")  # members are always acquired in order
        other.do(first.release)
    assert waiting.result(5 * SLACK)
    assert actor.do(lock.left) > 5
    assert min(actors.ask("PTTL", name) for name in "ab") > 5000
    actor.do(lock.release)


@pytest.mark.slow
def test_multi_lock_acquires_members_on_different_shards_behind_a_proxy(
    actors: Actors, valkeys: LocalNodes, tmp_path: Any
) -> None:
    module, actor = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new()
    names = [f"item:{number}" for number in range(6)]
    with sharding_proxy(valkeys, tmp_path) as url:
        lock = module.MultiLock(module.Lock(url, name, 10, engine=actors.engine_kind) for name in names)
        assert actor.do(lock.acquire)
        assert all(actor.do(each.owned) for each in lock.locks)
        counts = [raw(node, "EXISTS", *names) for node in valkeys]
        assert max(counts) < sum(counts) == len(names)


@pytest.mark.parametrize(
    ("options", "is_batched"),
    [({}, True), ({"sleep": 0.5}, True), ({"timeout": 20}, False), ({"fence": True}, False)],
    ids=["equal", "other sleep", "other timeout", "fence"],
)
@pytest.mark.parametrize("customized_name", ["a", "c"])
def test_member_options_affect_batching_but_not_the_acquisition_order(
    engine_kind, valkey, customized_name, options, is_batched
):
    def member(name):
        overrides = options if name == customized_name else {}
        return redbolt.Lock(valkey.url, name, engine=engine_kind, **{"timeout": 10, **overrides})

    lock = redbolt.MultiLock(member("c"), member("a"), member("b"))
    assert [each.name for each in lock.locks] == ["a", "b", "c"]
    assert lock.groups == [(0, 1, 2)]

    with lock:
        assert (len({raw(valkey, "GET", name) for name in "abc"}) == 1) == is_batched
    assert not raw(valkey, "EXISTS", *"abc")


@pytest.mark.parametrize("released", range(3))
def test_block_exit_releases_remaining_members_after_a_manual_release(engine_kind, valkey, released):
    lock = redbolt.MultiLock(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "abc"))
    with pytest.raises(LockNotOwned), lock:
        lock.locks[released].release()

    assert not raw(valkey, "EXISTS", *"abc")
    assert not any(each._open_blocks for each in lock.locks)


def test_member_loss_found_at_release_does_not_mask_the_body_exception(engine_kind, valkey):
    lock = redbolt.MultiLock(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "ab"))
    with pytest.raises(KeyError) as caught, lock:
        raw(valkey, "DEL", "b")
        raise KeyError

    assert "not released cleanly" in caught.value.__notes__[0]
    assert not raw(valkey, "EXISTS", "a")


def test_multi_lock_block_calls_overridden_acquire_and_release(engine_kind, valkey):
    calls = []

    class LoggingMultiLock(redbolt.MultiLock):
        def acquire(self):
            calls.append("acquire")
            return super().acquire()

        def release(self):
            calls.append("release")
            super().release()

    with LoggingMultiLock(*(redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in "ab")):
        assert raw(valkey, "EXISTS", "a", "b") == 2
    assert calls == ["acquire", "release"]
    assert not raw(valkey, "EXISTS", "a", "b")
