"""``fence=True``: each holder gets a higher number than all holders before it."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from redis import Redis

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNodes
from tests.support.clients import eventually, raw, urls_of
from tests.support.requests import InBackground

COUNTER = "redbolt_fence:{lock}"


@pytest.fixture(params=["Lock", "RedLock"])
def make(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Callable[..., Any]:
    def lock(module: Any = redbolt, **options: Any) -> Any:
        if request.param == "Lock":
            return module.Lock(valkeys[0].url, "lock", timeout=10, engine=engine_kind, fence=True, **options)
        options.setdefault("node_timeout", 1)
        return module.RedLock(urls_of(valkeys), "lock", timeout=10, engine=engine_kind, fence=True, **options)

    return lock


def test_fence_increases_per_holder_and_is_constant_during_a_lease(make: Callable[..., Any]) -> None:
    fences = []
    for _ in range(3):
        lock = make()
        assert lock.fence is None
        with lock:
            fences += [lock.fence, lock.lease.fence]
            lock.extend(5)
            fences.append(lock.fence)
    assert fences[0] == fences[1] == fences[2] < fences[3] == fences[5] < fences[6]


def test_fence_increases_across_contending_threads_and_tasks(make: Callable[..., Any]) -> None:
    fences: list[int] = []
    lock, other = make(), make(local_queue=False)

    def work(lock: Any) -> None:
        for _ in range(5):
            with lock:
                fences.append(lock.fence)

    threads = [threading.Thread(target=work, args=(each,)) for each in (lock, other) * 4]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    async def main() -> None:
        lock = make(redbolt.asyncio)

        async def work() -> None:
            async with lock:
                fences.append(lock.fence)

        await asyncio.gather(*[work() for _ in range(8)])

    asyncio.run(main())
    assert len(fences) == 48
    assert fences == sorted(set(fences))


@pytest.mark.parametrize("transactions", [False, True])
def test_fence_increases_after_a_hand_off_from_an_unfenced_holder(
    engine_kind: str, valkey: Any, transactions: bool
) -> None:
    """Locks with a fence and without one share a name in this process."""
    locks = [redbolt.Lock(valkey.url, "lock", 10, engine=engine_kind, fence=fence) for fence in (False, True)]
    blocks = [lock.transaction if transactions else lambda lock=lock: lock for lock in locks]
    fences: list[int | None] = []

    def follow() -> None:
        with blocks[1]():
            fences.append(locks[1].fence)

    for _ in range(2):
        with blocks[0]():
            following = InBackground(follow)
            eventually(lambda: locks[1]._wait_queue.waiters, what="the caller has joined the local queue")
        following.result()
    assert fences[0] < fences[1]  # type: ignore[operator]


def test_missing_fence_counter_restarts_from_the_current_time(
    make: Callable[..., Any], valkeys: LocalNodes
) -> None:
    """The counter disappears after 30 days without use, or when a server loses its data."""
    with make() as lock:
        before = lock.fence
        assert 0 < raw(valkeys[0], "PTTL", COUNTER) <= 30 * 86_400_000
    assert abs(before / 1_000_000 - time.time()) < 5
    for server in valkeys:
        raw(server, "DEL", COUNTER)
    with make() as lock:
        assert lock.fence > before


def test_fence_increases_if_the_counter_is_lost_after_rapid_acquisitions(
    make: Callable[..., Any], valkeys: LocalNodes
) -> None:
    """A new counter starts from the clock, so rapid acquisitions must not push the old counter
    ahead of it.
    """
    lock = make()
    for _ in range(50):
        with lock:
            before = lock.fence
    for server in valkeys:
        raw(server, "DEL", COUNTER)
    with lock:
        assert lock.fence > before


def test_highest_fence_is_stored_on_a_quorum_and_survives_a_node_failure(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """A quorum's counters are far ahead of the others. One of these nodes is down at the next acquire."""
    for number, server in enumerate(valkeys[:3]):
        raw(server, "SET", COUNTER, 5 * 10**15 + number)
    options: dict[str, Any] = {"timeout": 10, "engine": engine_kind, "fence": True, "node_timeout": 5}
    with redbolt.RedLock(urls_of(valkeys), "lock", **options) as lock:
        first = lock.fence
    assert first > 5 * 10**15
    ahead = [server for server in valkeys if int(raw(server, "GET", COUNTER)) >= first]
    assert len(ahead) >= 3
    valkeys[0].kill()
    try:
        with redbolt.RedLock(urls_of(valkeys), "lock", **options) as lock:
            assert lock.fence > first
    finally:
        valkeys[0].start(empty=True)


def test_acquire_fails_if_no_quorum_can_increment_the_fence(engine_kind: str, valkeys: LocalNodes) -> None:
    """On three of five servers, the counter key has the wrong type."""
    lock = redbolt.RedLock(
        urls_of(valkeys), "lock", timeout=10, engine=engine_kind, fence=True, node_timeout=1, blocking=False
    )
    for server in valkeys[:3]:
        raw(server, "HSET", COUNTER, "field", 1)
    with pytest.raises(redbolt.LockError):
        lock.acquire()
    assert not lock.held
    for server in valkeys[:3]:
        raw(server, "DEL", COUNTER)
    assert lock.acquire(blocking=True, blocking_timeout=5)
    lock.release()


def test_fence_counter_of_the_wrong_type_raises_setup_error(
    make: Callable[..., Any], valkeys: LocalNodes
) -> None:
    for server in valkeys:
        raw(server, "RPUSH", COUNTER, "no number")
    with pytest.raises(redbolt.SetupError, match=r"refuse to increment 'redbolt_fence:\{lock\}'. Allow"):
        make().acquire()
    with pytest.raises(redbolt.SetupError, match="refuse to increment"):
        asyncio.run(make(redbolt.asyncio).acquire())
    eventually(lambda: not any(raw(server, "EXISTS", "lock") for server in valkeys))


def test_fence_is_available_only_with_fence_true_on_a_non_reentrant_lock(
    engine_kind: str, valkey: Any
) -> None:
    with (
        redbolt.Lock(valkey.url, "lock", engine=engine_kind) as lock,
        pytest.raises(AttributeError, match="fence=True"),
    ):
        _ = lock.fence
    assert not hasattr(redbolt.Lock(valkey.url, "lock", engine=engine_kind), "fence")
    with pytest.raises(ValueError, match="reentrant"):
        redbolt.ReentrantLock(valkey.url, "lock", engine=engine_kind, fence=True)
    with pytest.raises(TypeError, match="fence must be a bool"):
        redbolt.Lock(valkey.url, "lock", engine=engine_kind, fence=1)
    assert Redis.from_url(valkey.url).exists(COUNTER) == 0
