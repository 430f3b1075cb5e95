"""Tests of FencedLock, and of `connect`, the factory for all lock types."""

from __future__ import annotations

import random
from typing import Any

import pytest
from redis import Redis

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNodes
from redbolt.servers import Servers
from tests.support.actors import Actors
from tests.support.python_calls import python_calls

COUNTER = "redisson_lock_token:{name}"


def test_each_fenced_lock_holder_gets_a_higher_fence(any_server_actors: Actors) -> None:
    """The lock uses Redisson's counter key, which has no TTL in Redisson."""
    any_server_actors.ask("SET", COUNTER, 10**15, "EX", 100)
    lock, one, two = any_server_actors.lock("FencedLock"), any_server_actors.new(), any_server_actors.new()
    fences = []
    for actor in (one, two, one):
        actor.do(lock.acquire)
        assert actor.do(lock.acquire)
        fences.append(actor.do(lambda: lock.fence))
        actor.do(lock.release)
        actor.do(lock.release)
    assert 10**15 < fences[0] < fences[1] < fences[2] == int(any_server_actors.ask("GET", COUNTER))
    assert any_server_actors.ask("PTTL", COUNTER) == -1


@pytest.mark.parametrize("seed", range(2))
def test_random_fenced_lock_calls_match_a_model(actors: Actors, seed: int) -> None:
    """Four callers use the lock, and the holder may re-enter it."""
    rng = random.Random(seed)
    lock, callers = actors.lock("FencedLock"), [actors.new() for _ in range(4)]
    holder, holds, highest = -1, 0, 0
    for _ in range(100):
        me = holder if holds and rng.random() < 0.6 else rng.randrange(4)
        if me == holder and rng.random() < 0.5:
            callers[me].do(lock.release)
            holds -= 1
            holder = me if holds else -1
            continue
        should_acquire = holder in (me, -1)
        assert callers[me].do(lambda: lock.acquire(blocking=False)) == should_acquire
        if should_acquire:
            fence = callers[me].do(lambda: lock.fence)
            assert fence == highest if holds else fence > highest
            holder, holds, highest = me, holds + 1, fence
    for _ in range(holds):
        callers[holder].do(lock.release)


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_connect_creates_every_lock_type(engine_kind: str, valkeys: LocalNodes, module: Any) -> None:
    url = valkeys[0].url
    for servers in (url, redbolt.Node.from_url(url), [url]):
        r = module.connect(servers, prefix="shop:", engine=engine_kind)
        locks = {
            "Lock": r.lock("a"),
            "ReentrantLock": r.reentrant_lock("a", 5),
            "FairLock": r.fair_lock("a", 5, sleep=1),
            "FencedLock": r.fenced_lock("a"),
            "Semaphore": r.semaphore("a", 3),
        }
        for lock_type, lock in locks.items():
            assert type(lock) is getattr(module, lock_type)
            assert lock._server_key == b"shop:a"
            assert lock.engine_choice.name == engine_kind
        assert type(r.read_write_lock("a")) is module.ReadWriteLock
        assert type(r.count_down_latch("a")) is module.CountDownLatch
        assert type(r.plain_semaphore("a")) is module.PlainSemaphore
        assert type(r.red_lock("a")) is module.RedLock
        assert type(r.reentrant_red_lock("a")) is module.ReentrantRedLock
        multi_lock = r.multi_lock("a", "b", timeout=5)
        assert type(multi_lock) is module.MultiLock
        assert [(type(lock), lock.timeout) for lock in multi_lock.locks] == [(module.Lock, 5)] * 2
        assert len(r.red_lock("a").nodes) == 1
        assert valkeys[0].url.rpartition("/")[2] in repr(r)
    multi_server = module.connect([node.url for node in valkeys])
    assert len(multi_server.red_lock("a").nodes) == 5
    with pytest.raises(ValueError, match="use red_lock"):
        multi_server.lock("a")
    with pytest.raises(ValueError, match="use red_lock"):
        multi_server.multi_lock("a", "b")


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize("common", [{}, {"prefix": "shop:"}])
def test_connect_adds_at_most_two_python_calls_to_lock_creation(
    valkeys: LocalNodes, module: Any, common: Any
) -> None:
    url = valkeys[0].url
    servers, lock = module.connect(url, **common), module.Lock

    def count_calls(make: Any) -> int:
        make()
        with python_calls() as recorded:
            make()
        return len(recorded)

    assert count_calls(lambda: servers.lock("a")) - count_calls(lambda: lock(url, "a", **common)) <= 2


def test_multi_lock_creates_its_members_with_an_overridden_lock_method(valkeys: LocalNodes) -> None:
    class TenantServers(Servers):
        def lock(self, name: Any, timeout: Any = None, **options: Any) -> Any:
            return super().lock(f"tenant:{name}", timeout, **options)

    multi_lock = TenantServers((valkeys[0].url,), {}).multi_lock("a", "b")
    assert [lock.name for lock in multi_lock.locks] == ["tenant:a", "tenant:b"]


def test_multi_lock_blocking_options_override_the_connect_defaults(valkeys: LocalNodes) -> None:
    def blocking_options(common: Any, **overrides: Any) -> tuple[bool, float | None]:
        multi_lock = redbolt.connect(valkeys[0].url, **common).multi_lock("a", "b", **overrides)
        return multi_lock.blocking, multi_lock.blocking_timeout

    common = {"blocking": False, "blocking_timeout": 7}
    assert blocking_options({}) == (True, None)
    assert blocking_options(common) == (False, 7)
    assert blocking_options(common, blocking=True, blocking_timeout=0) == (True, 0)


def test_connect_timeout_is_the_default_for_its_locks(engine_kind: str, valkeys: LocalNodes) -> None:
    r = redbolt.connect(valkeys[0].url, timeout=5, engine=engine_kind)
    assert (r.lock("a").timeout, r.fair_lock("a", 7).timeout, r.semaphore("a", 3).timeout) == (5, 7, 5)


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_connect_options_apply_only_to_the_types_that_support_them(
    engine_kind: str, valkeys: LocalNodes, module: Any
) -> None:
    """Lease options do not prevent the creation of types that have no lease."""
    r = module.connect(
        valkeys[0].url, timeout=5, blocking=False, blocking_timeout=3, renew=True, engine=engine_kind
    )
    assert r.count_down_latch("a")._lock.engine_choice.name == engine_kind
    assert r.plain_semaphore("a")._lock.engine_choice.name == engine_kind
    multi_lock = r.multi_lock("a", "b")
    assert (multi_lock.blocking, multi_lock.blocking_timeout) == (False, 3)
    multi_lock = r.multi_lock("a", "b", blocking=True, blocking_timeout=4)
    assert (multi_lock.blocking, multi_lock.blocking_timeout) == (True, 4)
    with pytest.raises(TypeError, match="prefx"):
        module.connect(valkeys[0].url, prefx="shop:").count_down_latch("a")


def test_connect_accepts_a_redis_py_client(engine_kind: str, valkeys: LocalNodes) -> None:
    with (
        Redis.from_url(valkeys[0].url) as client,
        redbolt.connect(client, engine=engine_kind).lock("a") as lock,
    ):
        assert client.get("a") == lock.lease.token


def test_fenced_lock_transactions_commit_with_increasing_fences(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    lock = redbolt.FencedLock(valkeys[0].url, "name", 10, engine=engine_kind)
    fences = []
    for _ in range(2):
        with lock.transaction("stock") as tx:
            tx["stock"] = int(tx["stock"] or 0) + 1
            fences.append(lock.fence)
    assert fences[0] < fences[1]
    assert Redis.from_url(valkeys[0].url).get("stock") == b"2"
