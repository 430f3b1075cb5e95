"""FencedLock, and `connect`, which makes all types of locks."""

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


def test_each_holder_has_a_higher_number(anywhere: Actors) -> None:
    """The counter is Redisson's, and has no end there."""
    anywhere.ask("SET", COUNTER, 10**15, "EX", 100)
    lock, one, two = anywhere.lock("FencedLock"), anywhere.new(), anywhere.new()
    seen = []
    for actor in (one, two, one):
        actor.do(lock.acquire)
        assert actor.do(lock.acquire)
        seen.append(actor.do(lambda: lock.fence))
        actor.do(lock.release)
        actor.do(lock.release)
    assert 10**15 < seen[0] < seen[1] < seen[2] == int(anywhere.ask("GET", COUNTER))
    assert anywhere.ask("PTTL", COUNTER) == -1


@pytest.mark.parametrize("seed", range(2))
def test_random_calls_of_a_fenced_lock_as_in_a_model(actors: Actors, seed: int) -> None:
    """By four callers, who may acquire it again while they hold it."""
    chance = random.Random(seed)
    lock, everybody = actors.lock("FencedLock"), [actors.new() for _ in range(4)]
    holder, holds, highest = -1, 0, 0
    for _ in range(100):
        me = holder if holds and chance.random() < 0.6 else chance.randrange(4)
        if me == holder and chance.random() < 0.5:
            everybody[me].do(lock.release)
            holds -= 1
            holder = me if holds else -1
            continue
        wanted = holder in (me, -1)
        assert everybody[me].do(lambda: lock.acquire(blocking=False)) == wanted
        if wanted:
            fence = everybody[me].do(lambda: lock.fence)
            assert fence == highest if holds else fence > highest
            holder, holds, highest = me, holds + 1, fence
    for _ in range(holds):
        everybody[holder].do(lock.release)


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_connect_makes_all_types(engine_kind: str, valkeys: LocalNodes, module: Any) -> None:
    url = valkeys[0].url
    for servers in (url, redbolt.Node.from_url(url), [url]):
        r = module.connect(servers, prefix="shop:", engine=engine_kind)
        made = {
            "Lock": r.lock("a"),
            "ReentrantLock": r.reentrant_lock("a", 5),
            "FairLock": r.fair_lock("a", 5, sleep=1),
            "FencedLock": r.fenced_lock("a"),
            "Semaphore": r.semaphore("a", 3),
        }
        for lock_type, lock in made.items():
            assert type(lock) is getattr(module, lock_type)
            assert lock._server_key == b"shop:a"
            assert lock.engine_choice.name == engine_kind
        assert type(r.read_write_lock("a")) is module.ReadWriteLock
        assert type(r.count_down_latch("a")) is module.CountDownLatch
        assert type(r.plain_semaphore("a")) is module.PlainSemaphore
        assert type(r.red_lock("a")) is module.RedLock
        assert type(r.reentrant_red_lock("a")) is module.ReentrantRedLock
        both = r.multi_lock("a", "b", timeout=5)
        assert type(both) is module.MultiLock
        assert [(type(lock), lock.timeout) for lock in both.locks] == [(module.Lock, 5)] * 2
        assert len(r.red_lock("a").nodes) == 1
        assert valkeys[0].url.rpartition("/")[2] in repr(r)
    several = module.connect([node.url for node in valkeys])
    assert len(several.red_lock("a").nodes) == 5
    with pytest.raises(ValueError, match="use red_lock"):
        several.lock("a")
    with pytest.raises(ValueError, match="use red_lock"):
        several.multi_lock("a", "b")


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize("common", [{}, {"prefix": "shop:"}])
def test_connect_adds_few_calls_to_the_constructors(valkeys: LocalNodes, module: Any, common: Any) -> None:
    url = valkeys[0].url
    servers, lock = module.connect(url, **common), module.Lock

    def calls(make: Any) -> int:
        make()
        with python_calls() as made:
            make()
        return len(made)

    assert calls(lambda: servers.lock("a")) - calls(lambda: lock(url, "a", **common)) <= 2


def test_a_multi_lock_has_the_locks_of_a_subclass(valkeys: LocalNodes) -> None:
    class OfTenant(Servers):
        def lock(self, name: Any, timeout: Any = None, **options: Any) -> Any:
            return super().lock(f"tenant:{name}", timeout, **options)

    both = OfTenant((valkeys[0].url,), {}).multi_lock("a", "b")
    assert [lock.name for lock in both.locks] == ["tenant:a", "tenant:b"]


def test_a_multi_lock_waits_as_told_or_else_as_connect_says(valkeys: LocalNodes) -> None:
    def waiting(common: Any, **own: Any) -> tuple[bool, float | None]:
        both = redbolt.connect(valkeys[0].url, **common).multi_lock("a", "b", **own)
        return both.blocking, both.blocking_timeout

    common = {"blocking": False, "blocking_timeout": 7}
    assert waiting({}) == (True, None)
    assert waiting(common) == (False, 7)
    assert waiting(common, blocking=True, blocking_timeout=0) == (True, 0)


def test_a_timeout_for_all_locks(engine_kind: str, valkeys: LocalNodes) -> None:
    r = redbolt.connect(valkeys[0].url, timeout=5, engine=engine_kind)
    assert (r.lock("a").timeout, r.fair_lock("a", 7).timeout, r.semaphore("a", 3).timeout) == (5, 7, 5)


@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def test_options_for_all_locks(engine_kind: str, valkeys: LocalNodes, module: Any) -> None:
    """What only a lock with a lease has does not keep the others from being made."""
    r = module.connect(
        valkeys[0].url, timeout=5, blocking=False, blocking_timeout=3, renew=True, engine=engine_kind
    )
    assert r.count_down_latch("a")._lock.engine_choice.name == engine_kind
    assert r.plain_semaphore("a")._lock.engine_choice.name == engine_kind
    both = r.multi_lock("a", "b")
    assert (both.blocking, both.blocking_timeout) == (False, 3)
    both = r.multi_lock("a", "b", blocking=True, blocking_timeout=4)
    assert (both.blocking, both.blocking_timeout) == (True, 4)
    with pytest.raises(TypeError, match="prefx"):
        module.connect(valkeys[0].url, prefx="shop:").count_down_latch("a")


def test_connect_takes_a_client(engine_kind: str, valkeys: LocalNodes) -> None:
    with (
        Redis.from_url(valkeys[0].url) as client,
        redbolt.connect(client, engine=engine_kind).lock("a") as lock,
    ):
        assert client.get("a") == lock.lease.token


def test_a_transaction_of_a_fenced_lock(engine_kind: str, valkeys: LocalNodes) -> None:
    lock = redbolt.FencedLock(valkeys[0].url, "name", 10, engine=engine_kind)
    numbers = []
    for _ in range(2):
        with lock.transaction("stock") as tx:
            tx["stock"] = int(tx["stock"] or 0) + 1
            numbers.append(lock.fence)
    assert numbers[0] < numbers[1]
    assert Redis.from_url(valkeys[0].url).get("stock") == b"2"
