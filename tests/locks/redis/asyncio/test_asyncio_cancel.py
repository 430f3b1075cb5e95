"""A call that is cancelled at any await raises CancelledError and leaves nothing behind.

`tests.support.cancels` has the calls, the ways to cancel them, and the checks. ``make soak`` cancels ten
times as many.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockTimeout, NodesUnavailable
from redbolt.asyncio import Lock, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.cancels.case import PATHS, CancelCase
from tests.support.cancels.operations import cancel_cases
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import LOOPS, eventually_async, on_loop
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check

CANCELS = int(os.environ.get("REDBOLT_CANCELS", "20"))
"""How many calls are cancelled for each combination of parameters."""
MAX_ROUNDS = 12
"""The maximum number of rounds. A round is repeated if too few calls were still running when cancelled."""


@pytest.fixture(scope="module")
def proxies(_five_valkeys: LocalNodes) -> Iterator[Sequence[FaultProxy]]:
    """A proxy in front of each server."""
    proxies = [FaultProxy(node) for node in _five_valkeys]
    yield proxies
    for proxy in proxies:
        proxy.close()


@pytest.mark.parametrize(("lock_type", "operation"), cancel_cases(), ids=lambda word: word.replace(" ", "-"))
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("loop_kind", LOOPS)
def test_a_call_cancelled_at_any_await_leaves_nothing_behind(
    engine_kind: str,
    loop_kind: str,
    path: str,
    lock_type: str,
    operation: str,
    valkeys: LocalNodes,
    proxies: Sequence[FaultProxy],
) -> None:
    cell = CancelCase(
        lock_type, operation, engine_kind, loop_kind, valkeys, proxies if path == "delayed" else ()
    )
    for rounds in range(1, MAX_ROUNDS + 1):
        figures = cell.run(CANCELS)
        assert figures.cancels == rounds * CANCELS
        if figures.in_flight + figures.before_send > CANCELS / 3:
            return
    raise AssertionError(f"nothing was tested: {figures}")


@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("loop_kind", LOOPS)
def test_cancelled_release_that_never_reached_the_server_can_be_retried(
    engine_kind: str, loop_kind: str, valkeys: LocalNodes, proxies: Sequence[FaultProxy], count: int
) -> None:
    servers, used_proxies = list(valkeys)[:count], proxies[:count]

    @on_loop
    async def use(loop_kind: str) -> None:
        lock = lock_factory(used_proxies, engine_kind)()
        assert await lock.acquire()
        await eventually_async(lambda: None not in values_on(servers), what="every server has the key")
        for proxy in used_proxies:
            proxy.hold("up")
        for _ in range(2):
            releasing = asyncio.create_task(lock.release())
            await asyncio.sleep(0.01)
            releasing.cancel()
            await asyncio.wait([releasing])
            assert releasing.cancelled()
            assert not lock.held
            assert lock.lease is not None
        assert None not in values_on(servers)
        again = asyncio.create_task(lock.release())
        await asyncio.sleep(0.01)
        for proxy in used_proxies:
            proxy.clear_faults()
        await again
        assert lock.lease is None
        await eventually_async(lambda: values_on(servers) == {None}, 1, "the key is gone")
        async with lock:
            pass
        await redbolt.asyncio.close()

    try:
        use(loop_kind=loop_kind)
    finally:
        for proxy in proxies:
            proxy.clear_faults()


# ---- bugs of other libraries, from their public bug reports ----

NODE_TIMEOUT = 5.0 * SLACK
"""The node timeout in seconds, long enough not to expire on a slow machine."""
TOLERANCE = 0.4 * SLACK
LockFactory = Callable[..., Any]


@pytest.fixture(params=[1, 5], ids=["Lock", "RedLock"])
def servers(request: pytest.FixtureRequest, valkeys: LocalNodes) -> list[LocalNode]:
    """The servers of the locks: one or five."""
    count: int = request.param
    return list(valkeys)[:count]


def lock_factory(servers: Sequence[Any], engine_kind: str) -> LockFactory:
    """A function that makes locks, which share their connections."""
    urls = [server.url for server in servers]

    def lock(name: str = "name", timeout: float = 10, **options: Any) -> Lock:
        options = {"engine": engine_kind, "node_timeout": NODE_TIMEOUT, **options}
        if len(urls) == 1:
            return Lock(urls[0], name, timeout, **options)
        return RedLock(urls, name, timeout, **options)

    return lock


def values_on(servers: Sequence[Any], key: str = "name") -> set[Any]:
    """The values that the servers have at a key."""
    return {raw(server, "GET", key) for server in servers}


# Guards against the bug reported in redis/redis-py 3847.
@pytest.mark.slow
def test_a_lock_can_be_released_after_a_cancelled_release(
    engine_kind: str, loop_kind: str, servers: list[LocalNode]
) -> None:
    new_lock = lock_factory(servers, engine_kind)

    @on_loop
    async def use(loop_kind: str) -> None:
        unfinished = 0
        for number in range(CANCELS * 10 // (1 if len(servers) == 1 else 3)):
            lock = new_lock(f"name {number}")
            assert await lock.acquire()
            task = asyncio.current_task()
            assert task is not None
            releasing = asyncio.create_task(lock.release())
            for _ in range(number % 11 - 2):  # up to 8 iterations; 3 in 11 are cancelled before they start
                await asyncio.sleep(0)
            releasing.cancel()
            await asyncio.wait([releasing])
            if releasing.cancelled() and lock.lease is not None:
                unfinished += 1
                if number % 2 or not lock.lease.release_unknown:
                    await lock.release()
            else:
                assert not releasing.cancelled() or lock.lease is None
        assert unfinished > 10
        await eventually_async(lambda: [raw(server, "DBSIZE") for server in servers] == [0] * len(servers), 1)
        await redbolt.asyncio.close()

    use(loop_kind=loop_kind)


# Guards against the bugs reported in redis/redis-py 2665 and 2624.
@pytest.mark.slow
def test_reply_to_a_cancelled_command_is_not_delivered_to_the_next_caller(
    engine_kind: str, loop_kind: str, servers: list[LocalNode]
) -> None:
    proxies = [FaultProxy(server) for server in servers]
    new_lock = lock_factory(proxies, engine_kind)

    async def acquire(lock: Lock) -> tuple[bool, bool]:
        granted = await lock.acquire(blocking=False)
        owned = await lock.owned()
        if granted:
            await lock.release()
        return granted, owned

    @on_loop
    async def use(loop_kind: str) -> None:
        async with new_lock("before"):
            pass
        for proxy in proxies:
            proxy.delay(0.05, 0.05)
        for server in servers:
            raw(server, "SET", "taken", "somebody else's", "PX", 60_000)
        for cancel_after_s in (0.0, 0.02, 0.07):
            cancelled = asyncio.create_task(new_lock("x").acquire())
            await asyncio.sleep(cancel_after_s)
            cancelled.cancel()
            others = [
                acquire(new_lock("y")), acquire(new_lock("taken")), new_lock("taken").locked(),
                new_lock("free").locked(), new_lock("x").locked(), acquire(new_lock("z")),
            ]  # fmt: skip
            answers = await asyncio.gather(*others)
            assert cancelled.cancelled()
            assert answers == [(True, True), (False, False), True, False, False, (True, True)]
            assert [raw(server, "KEYS", "[xyz]") for server in servers] == [[]] * len(servers)
        await redbolt.asyncio.close()

    try:
        use(loop_kind=loop_kind)
    finally:
        redbolt.close()
        for proxy in proxies:
            proxy.close()


# Guards against the bugs reported in joanvila/aioredlock PR 96, 59 and 64.
@pytest.mark.parametrize("closes_all", [False, True])
def test_failed_acquire_is_cleaned_up_even_if_the_client_is_closed_right_away(
    engine_kind: str, loop_kind: str, servers: list[LocalNode], closes_all: bool
) -> None:
    quorum = {"quorum": 5} if len(servers) > 1 else {}
    new_lock = lock_factory(servers, engine_kind)
    raw(servers[0], "SET", "name", "B", "PX", 60_000)  # only this server refuses the attempts

    @on_loop
    async def use(loop_kind: str) -> None:
        try:
            for timeout in (0, 0.02):
                assert not await new_lock(**quorum).acquire(blocking_timeout=timeout)
            waiting = asyncio.create_task(new_lock(**quorum).acquire(blocking_timeout=0.01))
            await asyncio.sleep(random.uniform(0, 0.004))
            waiting.cancel()
            await asyncio.wait([waiting])
            assert waiting.cancelled() or waiting.result() is False
        finally:
            if closes_all:
                redbolt.close()
            else:
                await redbolt.asyncio.close()

    for _ in range(5):
        use(loop_kind=loop_kind)
    gc.collect()
    eventually(lambda: values_on(servers[1:]) <= {None}, 1, "no key of A is left")
    assert values_on(servers[:1]) == {b"B"}


# Guards against the bugs reported in blnkfinance/blnk 354, googleforges/open-match 1576 and minio/minio PR
# 20409.
@pytest.mark.timing
@pytest.mark.parametrize("mode", ["timeout", "wait_for", "group"])
def test_lock_is_released_when_its_block_is_cancelled(
    engine_kind: str, loop_kind: str, servers: list[LocalNode], mode: str
) -> None:
    new_lock = lock_factory(servers, engine_kind)

    async def body() -> None:
        async with new_lock():
            assert values_on(servers) != {None}
            await asyncio.sleep(60)

    async def fail() -> None:
        await asyncio.sleep(0.1)
        raise KeyError

    @on_loop
    async def use(loop_kind: str) -> None:
        if mode == "timeout":
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await body()
        elif mode == "wait_for":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(body(), 0.1)
        else:
            with pytest.raises(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(body())
                    group.create_task(fail())
        await eventually_async(lambda: values_on(servers) == {None}, 0.1, "the key is gone")
        await redbolt.asyncio.close()

    use(loop_kind=loop_kind)


# Guards against the bug reported in bsm/redislock 79.
@pytest.mark.slow
@pytest.mark.timing
def test_blocking_timeout_distinguishes_a_held_lock_from_an_outage(
    engine_kind: str, loop_kind: str, servers: list[LocalNode]
) -> None:
    new_lock = lock_factory(servers, engine_kind)
    for server in servers:
        raw(server, "SET", "name", "B", "PX", 60_000)

    @on_loop
    async def use(loop_kind: str) -> None:
        started = time.monotonic()
        assert await new_lock().acquire(blocking_timeout=0.5) is False
        took = time.monotonic() - started
        assert took >= 0.5
        with timing_check():
            assert took < 0.5 + TOLERANCE
        with pytest.raises(LockTimeout):
            async with new_lock(blocking_timeout=0.1):
                raise AssertionError("the body ran")
        for server in servers:
            server.kill()
        with pytest.raises(NodesUnavailable):
            await new_lock("other", node_timeout=0.1).acquire(blocking_timeout=0.3)
        await redbolt.asyncio.close()

    use(loop_kind=loop_kind)
