"""Fences follow the server's clock, so they also rise when a counter is out of date."""

import asyncio
import time
from types import SimpleNamespace

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.log import warn_once
from tests.locks.redis.types.redisson_types.test_permissions import COMMANDS, has_command
from tests.support import old_release
from tests.support.clients import raw


@pytest.fixture(params=["Lock", "RedLock", "FencedLock"])
def lock_type(request):
    return request.param


@pytest.fixture
def counter(lock_type):
    return "redisson_lock_token:{lock}" if lock_type == "FencedLock" else "redbolt_fence:{lock}"


@pytest.fixture(params=[redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def next_fence(request, lock_type, engine_kind, valkeys):
    async def in_task(lock):
        async with lock:
            return lock.fence

    def acquire_fence(credentials=""):
        urls = [node.url.replace("//", f"//{credentials}") for node in valkeys]
        options = {} if lock_type == "FencedLock" else {"fence": True}
        servers = urls if lock_type == "RedLock" else urls[0]
        lock = getattr(request.param, lock_type)(servers, "lock", engine=engine_kind, **options)
        if request.param is redbolt.asyncio:
            return asyncio.run(in_task(lock))
        with lock:
            return lock.fence

    return acquire_fence


def test_fence_increases_after_the_counter_is_rolled_back(next_fence, counter, valkeys):
    saved, _, highest = (next_fence() for _ in range(3))
    for node in valkeys:
        raw(node, "SET", counter, saved)
    assert next_fence() > highest


def test_fence_increases_if_the_counter_is_ahead_of_the_clock(next_fence, counter, valkeys):
    for node in valkeys:
        raw(node, "SET", counter, 5 * 10**15)
    assert 5 * 10**15 < next_fence() < next_fence()


def test_fence_ignores_the_client_clock(next_fence, monkeypatch):
    monkeypatch.setattr(
        "redbolt._locks.redis.operations.fence.time", SimpleNamespace(time_ns=lambda: 5 * 10**18)
    )
    assert time.time_ns() // 1000 < next_fence() <= time.time_ns() // 1000


def test_fence_increases_without_time_permission_and_warns_once(next_fence, lock_type, valkeys, caplog):
    warn_once.cache_clear()
    begun = time.time_ns() // 1000
    try:
        for node in valkeys:
            permissions = [f"+{name}" for name in COMMANDS[lock_type] if has_command(node, name)]
            raw(
                node,
                "ACL",
                "SETUSER",
                "clerk",
                "reset",
                "on",
                ">pw",
                "~*",
                "&*",
                *permissions,
                "+incr",
                "-time",
            )
        fences = [begun, *(next_fence(credentials) for credentials in ("clerk:pw@", "") * 3)]
    finally:
        for node in valkeys:
            raw(node, "ACL", "DELUSER", "clerk")
    assert fences == sorted(set(fences))
    assert caplog.text.count("Allow the TIME and EVAL commands") == 1


@pytest.mark.slow
def test_fence_increases_when_alternating_with_an_older_redbolt_version(next_fence, lock_type, valkeys):
    servers = [node.url for node in valkeys] if lock_type == "RedLock" else valkeys[0].url
    option = "" if lock_type == "FencedLock" else "fence=True, node_timeout=1"
    program = (
        f"import redbolt\nwith redbolt.{lock_type}({servers!r}, 'lock', {option}) as lock: print(lock.fence)"
    )
    fences = []
    for _ in range(2):
        fences += [int(old_release.run("-c", program)), next_fence()]
    assert fences == sorted(set(fences))
