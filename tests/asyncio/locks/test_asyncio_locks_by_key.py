"""Locks by key for tasks: `Locker` and the manager style."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

import redbolt
from redbolt import (
    LockNotOwned,
    NodesUnavailable,
    ReleaseUnconfirmed,
    SetupError,
)
from redbolt.asyncio import Lock, Locker, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, raw
from tests.support.event_loops import soon
from tests.support.monitor import Monitor
from tests.support.requests import InBackground
from tests.support.tasks import LIMIT, Cut, in_tasks, otherwise
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME

# ---- by key ----


@pytest.fixture(params=[1, 5])
def locker(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Locker:
    """For one node, and for several."""
    urls = [node.url for node in valkeys][: request.param]
    return Locker(
        urls if request.param > 1 else urls[0], prefix="lock:", node_timeout=LIMIT, engine=engine_kind
    )


@in_tasks
async def test_a_locker(locker: Locker, valkeys: LocalNodes, loop_kind: str) -> None:
    servers = list(valkeys)[: len(locker.nodes)]
    token = await locker.acquire("key", 10)
    assert isinstance(token, str)
    for server in servers:
        await soon(lambda server=server: raw(server, "GET", "lock:key") == token.encode())  # type: ignore[misc]
        assert 9000 - 1000 * SLACK < raw(server, "PTTL", "lock:key") <= 10_000
    assert await locker.acquire("key", 10, retry_times=1) is None
    assert await locker.extend("key", token, 20) is True
    assert max(raw(server, "PTTL", "lock:key") for server in servers) > 10_000
    assert await locker.extend("key", "another", 20) is False
    assert await locker.release("key", "another") is False
    assert await otherwise(lambda: locker.release("key", token)) is True  # the token is valid in any task
    assert await locker.release("key", token) is False
    assert await locker.extend("key", token, 20) is False
    nothing_left(servers)


@in_tasks
async def test_a_locker_tries_so_often(engine_kind: str, valkey: LocalNode) -> None:
    locker = Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind)
    raw(valkey, "SET", "key", "text")
    for times in (1, 3):
        with Monitor(valkey) as monitor:
            assert await locker.acquire("key", 10, retry_times=times, retry_delay=0.001) is None
            assert [argv[0] for argv in monitor.seen()].count("SET") == times
    acquiring = asyncio.create_task(locker.acquire("key", 10, retry_times=10_000, retry_delay=0.005))
    await asyncio.sleep(0.02)
    raw(valkey, "DEL", "key")
    assert await acquiring is not None


@in_tasks
async def test_a_locker_and_a_lock_exclude_one_another(engine_kind: str, valkey: LocalNode) -> None:
    locker = Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind)
    async with Lock(valkey.url, "key", 10, engine=engine_kind):
        assert await locker.acquire("key", retry_times=1) is None
    token = await locker.acquire("key")
    assert token is not None
    assert not await Lock(valkey.url, "key", 10, engine=engine_kind).acquire(blocking=False)
    assert await locker.release("key", token)


@in_tasks
async def test_a_locker_without_its_servers(engine_kind: str, valkeys: LocalNodes, loop_kind: str) -> None:
    with Cut("RedLock", engine_kind, list(valkeys)) as cut:
        locker = Locker(cut.urls, node_timeout=LIMIT, engine=engine_kind)
        token = await locker.acquire("key")
        assert token is not None
        cut.cut()
        with pytest.raises(NodesUnavailable):
            await locker.acquire("other", retry_times=2, retry_delay=0.001)
        with pytest.raises(NodesUnavailable, match="cannot extend"):
            await locker.extend("key", token, 10)
        with pytest.raises(ReleaseUnconfirmed):
            await locker.release("key", token)
        wrong = Locker(valkeys[0].url.replace("//", "//:wrong@"), engine=engine_kind)
        with pytest.raises(SetupError):
            await wrong.acquire("key", retry_times=1)
        with pytest.raises(SetupError):
            await wrong.extend("key", token, 10)


@in_tasks
async def test_a_locker_with_arguments_that_cannot_work(locker: Locker) -> None:
    wrong: list[tuple[type[Exception], Coroutine[Any, Any, Any]]] = [
        (ValueError, locker.acquire("")),
        (TypeError, locker.acquire(5)),  # type: ignore[arg-type]
        (ValueError, locker.acquire("key", 0)),
        (ValueError, locker.acquire("key", retry_times=0)),
        (ValueError, locker.acquire("key", retry_delay=-1)),
        (ValueError, locker.release("key", "")),
        (TypeError, locker.release("key", None)),  # type: ignore[arg-type]
        (ValueError, locker.extend("key", "token", 0)),
        (TypeError, locker.extend("key", "token", "1")),  # type: ignore[arg-type]
    ]
    for error, call in wrong:
        with pytest.raises(error):
            await call


# ---- the manager style ----


@in_tasks
async def test_the_manager_style(engine_kind: str, valkeys: LocalNodes, loop_kind: str) -> None:
    manager = RedLock([node.url for node in valkeys], prefix="lock:", node_timeout=LIMIT, engine=engine_kind)
    granted = await manager.lock("resource", 10_000)
    assert granted["validity"] is True
    assert 8000 < granted["validity_ms"] < 10_000
    assert 3 <= granted["servers"] <= 5
    token = granted["token"]
    assert token is not None
    assert await otherwise(lambda: manager.extend("resource", token, 20_000)) is True
    assert await manager.extend(resource="resource", token=token, ttl_ms=20_000) is True
    assert await manager.extend("resource", "another", 20_000) is False
    assert await manager.unlock("resource", "another") is False
    assert await otherwise(lambda: manager.unlock("resource", token)) is True
    assert await manager.unlock("resource", token) is False
    nothing_left(valkeys)


@in_tasks
async def test_the_manager_style_is_refused(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    manager = RedLock(urls, node_timeout=LIMIT, retry_count=2, retry_delay=0.001, engine=engine_kind)
    first = await manager.lock("resource", 10_000)
    assert first["validity"]
    assert await manager.lock("resource", 10_000) == {
        "validity": False, "token": None, "validity_ms": 0, "servers": 0,
    }  # fmt: skip
    with pytest.raises(ValueError, match="made without a name"):
        await manager.acquire()
    with pytest.raises(ValueError, match="made without a name"):
        await manager.locked()
    with pytest.raises(LockNotOwned):
        await manager.extend(5)
    with pytest.raises(TypeError, match="ttl_ms"):
        await manager.lock("resource", 1.5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="ttl_ms"):
        await manager.lock("resource", 0)
    with pytest.raises(ValueError, match="ttl_ms"):
        await manager.extend("resource", "token", 0)
    with pytest.raises(TypeError):
        await manager.unlock("resource", 5)  # type: ignore[arg-type]
    assert await manager.unlock("resource", first["token"] or "")
    named = RedLock(urls, NAME, 10, node_timeout=LIMIT, engine=engine_kind)
    async with named:
        assert await named.extend(additional_time=5)
        assert await named.extend(5, True)


@in_tasks
async def test_the_manager_style_without_its_servers(engine_kind: str, valkeys: LocalNodes) -> None:
    with Cut("RedLock", engine_kind, list(valkeys)) as cut:
        manager = RedLock(cut.urls, node_timeout=LIMIT, retry_count=2, retry_delay=0.001, engine=engine_kind)
        token = (await manager.lock("resource", 10_000))["token"] or ""
        cut.cut()
        with pytest.raises(NodesUnavailable):
            await manager.lock("other", 10_000)
        with pytest.raises(NodesUnavailable):
            await manager.extend("resource", token, 10_000)
        with pytest.raises(ReleaseUnconfirmed):
            await manager.unlock("resource", token)


@in_tasks
async def test_a_token_can_be_released_by_any_thread_or_task(engine_kind: str, valkey: LocalNode) -> None:
    """A token is valid in every thread and task."""
    token = await Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind).acquire("key")
    assert token is not None
    theirs = redbolt.Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind)
    assert await asyncio.to_thread(theirs.release, "key", token)
    token = InBackground(lambda: theirs.acquire("key")).result()
    assert token is not None
    assert await Locker(valkey.url, node_timeout=LIMIT, engine=engine_kind).release("key", token)
