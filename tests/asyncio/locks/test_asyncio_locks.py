"""The locks for tasks: every method with its errors, and `async with`.

What the servers store is the same for threads and tasks, and is tested with the locks for threads.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest
import redis.asyncio

import redbolt
from redbolt import (
    LockError,
    LockLost,
    LockNotOwned,
    LockTimeout,
    NodesUnavailable,
    ReleaseUnconfirmed,
    SetupError,
)
from redbolt.asyncio import Lock, Locker, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.asyncio.locks.helpers import Quiet, everywhere
from tests.support.clients import PATIENT, SLACK, raw
from tests.support.event_loops import turns
from tests.support.tasks import LIMIT, AnyLock, Cut, Tasks, all_answered, delete, in_tasks, lease_of, refused
from tests.support.waiters import nothing_left
from tests.support.waiting import LOCK_TYPES, NAME, OWNER

NOT_OWNED = "it is not held by this caller"


@pytest.fixture(params=LOCK_TYPES)
def cut(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    """The servers of a lock, for each API class, which can be disconnected."""
    with Cut(request.param, engine_kind, list(valkeys)) as made:
        yield made


# ---- every method, without errors ----


@in_tasks
async def test_what_a_holder_can_do(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock()
    assert repr(lock).startswith(f"<{deployment.lock_type} b'{NAME}' on ")
    assert await lock.locked() is False
    assert await lock.owned() is False
    assert await lock.acquire() is True
    assert lock.held
    assert 9 - SLACK < lock.left() < 10
    assert await lock.locked() is True
    assert await lock.owned() is True
    assert not lock.lost.is_set()
    assert await lock.extend(20) is True
    assert 29 - SLACK < lock.left() < 30
    assert await lock.extend(20, replace_ttl=True) is True
    assert 19 - SLACK < lock.left() < 20
    assert await lock.reacquire() is True
    assert 9 - SLACK < lock.left() < 10
    assert await lock.release() is None  # type: ignore[func-returns-value]
    assert not lock.held
    assert lock.left() == 0.0
    assert await lock.locked() is False
    assert await lock.acquire(token=f"{OWNER}mine") is True
    assert lease_of(lock).token == f"{OWNER}mine".encode()
    await lock.release()
    nothing_left(deployment.servers)


@in_tasks
async def test_acquire_returns_false_while_another_client_holds_the_lock(
    deployment: Tasks, loop_kind: str
) -> None:
    deployment.take()
    lock = deployment.lock()
    assert await lock.acquire(blocking=False) is False
    assert await lock.acquire(blocking_timeout=0) is False
    assert await lock.acquire(blocking_timeout=0.05) is False
    assert await deployment.lock(blocking=False).acquire() is False
    assert await lock.locked() is True
    assert await lock.owned() is False
    assert lock.lease is None
    deployment.free()
    assert await lock.locked() is False


@in_tasks
async def test_a_client_of_redis_py_for_asyncio(engine_kind: str, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url, socket_timeout=LIMIT)
    async with (
        Lock(client, NAME, 10, engine=engine_kind),
        RedLock([client], "other", 10, engine=engine_kind, node_timeout=PATIENT),
    ):
        assert sorted(raw(valkey, "KEYS", "*")) == [NAME.encode(), b"other"]
    assert await Locker(client, engine=engine_kind).acquire("third") is not None
    await client.aclose()


# ---- errors ----


@in_tasks
async def test_release_and_extend_without_the_lock_raise_lock_not_owned(deployment: Tasks) -> None:
    lock = deployment.lock()
    deployment.take()
    with Quiet(deployment):
        for call in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned, match=NOT_OWNED) as caught:
                await call()
            assert type(caught.value) is LockNotOwned


WRONG: list[tuple[Callable[[Any], Coroutine[Any, Any, Any]], type[Exception]]] = [
    (lambda lock: lock.acquire(sleep=-1), ValueError),
    (lambda lock: lock.acquire(sleep="1"), TypeError),
    (lambda lock: lock.acquire(blocking=1), TypeError),
    (lambda lock: lock.acquire(blocking_timeout=-1), ValueError),
    (lambda lock: lock.acquire(token=b""), ValueError),
    (lambda lock: lock.acquire(token=5), TypeError),
    (lambda lock: lock.extend(0), ValueError),
    (lambda lock: lock.extend("1"), TypeError),
    (lambda lock: lock.extend(1, replace_ttl=1), TypeError),
]


@in_tasks
async def test_arguments_that_cannot_work(deployment: Tasks) -> None:
    """Nothing is sent, and a lock that is held stays held."""
    held, free = deployment.lock(), deployment.lock("free")
    await held.acquire()
    with Quiet(deployment):
        for call, error in WRONG:
            for lock in (held, free):
                with pytest.raises(error):
                    await call(lock)
        assert held.held
        assert free.lease is None
    await held.release()


@pytest.mark.parametrize("way", ["deleted", "ran out"])
@pytest.mark.parametrize("call", ["release", "reacquire", "extend"])
@in_tasks
async def test_a_lease_that_is_lost(
    deployment: Tasks, clock: Callable[[float], None], way: str, call: str
) -> None:
    lock = deployment.lock()
    await lock.acquire()
    await everywhere(deployment)
    if way == "deleted":
        await delete(deployment)
    else:
        clock(11)
        if call == "release":
            await delete(deployment)  # as the server does when the TTL is over
    with pytest.raises(LockLost):
        await getattr(lock, call)(*[1][: call == "extend"])
    assert not lock.held
    assert await lock.owned() is False
    await delete(deployment)


@pytest.mark.slow
@in_tasks
async def test_nodes_that_cannot_be_reached(cut: Cut, loop_kind: str) -> None:
    lock, other = cut.lock(), cut.lock("other")
    await lock.acquire()
    cut.cut()
    addresses = {redbolt.Node.from_url(url).address for url in cut.urls}
    for call in (
        lambda: other.acquire(blocking=False),
        lambda: other.acquire(blocking_timeout=0.1),
        lock.owned,
        lock.locked,
        lock.reacquire,
        lambda: lock.extend(1),
    ):
        with pytest.raises(NodesUnavailable) as caught:
            await call()
        assert set(caught.value.causes) <= addresses
        assert caught.value.causes
    assert lock.held
    with pytest.raises(ReleaseUnconfirmed, match="it can be tried again"):
        await lock.release()
    assert not lock.held
    cut.heal()
    await _released(lock)
    nothing_left(cut.servers)


async def _released(lock: AnyLock) -> None:
    """Release again until the nodes answer: they may be backing off."""

    async def tried() -> bool:
        try:
            await lock.release()
        except ReleaseUnconfirmed:
            return False
        return True

    for _ in range(int(100 * SLACK)):
        if await tried():
            return
        await asyncio.sleep(0.02)
    raise AssertionError("the release is not confirmed")


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_a_release_is_confirmed_soon_after_an_outage(engine_kind: str, valkeys: LocalNodes) -> None:
    """The pending undo is under way already, and the release does not wait for its reply in vain."""
    took = []
    for _ in range(3):
        with Cut("Lock", engine_kind, list(valkeys)) as cut:
            lock = cut.lock()
            await lock.acquire()
            cut.cut()
            with pytest.raises(NodesUnavailable):
                await lock.owned()
            with pytest.raises(ReleaseUnconfirmed):
                await lock.release()
            cut.heal()
            await asyncio.sleep(0.02)
            started = time.monotonic()
            await _released(lock)
            took.append(time.monotonic() - started)
    assert min(took) < 0.5 * SLACK


@pytest.mark.timing
@in_tasks
async def test_nodes_that_do_not_answer(cut: Cut, clock: Callable[[float], None]) -> None:
    """The node timeout follows the clock of the library."""
    lock = cut.lock(timeout=60)
    await lock.acquire()
    cut.hold()
    releasing = asyncio.create_task(lock.release())
    await turns()
    started = time.monotonic()
    clock(LIMIT + 1)
    with pytest.raises(ReleaseUnconfirmed):
        await releasing
    assert time.monotonic() - started < 0.7 * SLACK, (
        "at once, and not when the loop looks at the clock anyway"
    )
    cut.heal()
    await _released(lock)
    nothing_left(cut.servers)


@in_tasks
async def test_servers_that_are_not_set_up_for_it(engine_kind: str, valkeys: LocalNodes) -> None:
    """A wrong password is an error at once: waiting does not help."""
    for lock_type in LOCK_TYPES:
        servers = list(valkeys)[: LOCK_TYPES[lock_type]]
        urls = [server.url.replace("//", "//:wrong@") for server in servers]
        with Tasks(lock_type, engine_kind, servers, urls) as deployment:
            lock = deployment.lock()
            for call in (lock.acquire, lock.locked):
                with pytest.raises(SetupError, match="not set up for it"):
                    await call()


# ---- async with ----


@in_tasks
async def test_a_block(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock()
    for _ in range(2):
        async with lock as entered:
            assert entered is lock
            assert lock.held
            assert await lock.owned()
            assert await refused(lock)
        assert not lock.held
        assert not await lock.locked()
    with pytest.raises(ZeroDivisionError) as caught:
        async with lock:
            1 / 0
    assert not hasattr(caught.value, "__notes__")
    assert not await lock.locked()


@in_tasks
async def test_a_block_that_cannot_begin(deployment: Tasks) -> None:
    deployment.take()
    for lock in (deployment.lock(blocking_timeout=0.05), deployment.lock(blocking=False)):
        with pytest.raises(LockTimeout) as caught:
            async with lock:
                raise AssertionError("the lock is taken")
        assert str(caught.value).startswith(
            f"lock '{NAME}' was not acquired in the time given: somebody else holds it: "
        )
    await delete(deployment)
    found = "string" if deployment.lock_type == "ReentrantLock" else "list"
    command = ["SET", NAME, "text"] if found == "string" else ["RPUSH", NAME, "text"]
    deployment.stranger.ask(command)
    with pytest.raises(LockTimeout, match=f"its key holds a {found}"):
        async with deployment.lock(blocking=False):
            raise AssertionError("the key is none of ours")


@in_tasks
async def test_a_block_that_is_entered_twice(deployment: Tasks) -> None:
    lock = deployment.lock()
    async with lock:
        if deployment.lock_type == "ReentrantLock":
            async with lock:
                assert lock.hold_count == 2  # type: ignore[union-attr]
        else:
            with pytest.raises(LockError, match="not reentrant"):
                async with lock:
                    raise AssertionError("it is not reentrant")
        assert lock.held
    nothing_left(deployment.servers)


@pytest.mark.parametrize("way", ["deleted", "ran out", "released"])
@in_tasks
async def test_a_block_whose_lock_is_lost(
    plain: Tasks, clock: Callable[[float], None], caplog: pytest.LogCaptureFixture, way: str
) -> None:
    text = {
        "deleted": "was lost before it was released: its token is gone from the servers",
        "ran out": "was lost before it was released|was lost while its block ran: it ran out",
        "released": NOT_OWNED,
    }[way]

    async def strike(lock: AnyLock) -> None:
        if way == "deleted":
            await delete(plain)
        elif way == "ran out":
            clock(11)
        else:
            await lock.release()

    with pytest.raises(LockNotOwned, match=text):
        async with plain.lock() as lock:
            await strike(lock)
    await delete(plain)
    with pytest.raises(ZeroDivisionError) as caught:
        async with plain.lock() as lock:
            await strike(lock)
            1 / 0
    (note,) = caught.value.__notes__
    assert note.startswith("and the lock was not released cleanly: ")
    await delete(plain)
    caplog.clear()
    async with plain.lock(raise_on_release_error=False) as lock:
        await strike(lock)
    (record,) = [one for one in caplog.records if one.name == "redbolt"]
    assert record.levelno == logging.WARNING
    assert "was not released cleanly" in record.getMessage()
    await delete(plain)


@in_tasks
async def test_a_block_raises_lock_lost_if_its_lease_expired(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    """Also if the key still exists, because the clock of the server was not moved."""
    with pytest.raises(LockLost, match="was lost while its block ran: it ran out"):
        async with deployment.lock() as lock:
            await all_answered(lock)
            clock(11)
    nothing_left(deployment.servers)
