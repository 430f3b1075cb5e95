"""The locks for tasks: every method with its errors, and which task holds a lock.

What the servers store is the same for threads and tasks, and is tested with the locks for threads.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack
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
from redbolt.asyncio import Lock, Locker, RedLock, ReentrantLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import PATIENT, SLACK, raw
from tests.support.event_loops import run, soon, turns
from tests.support.monitor import Monitor
from tests.support.requests import InBackground
from tests.support.tasks import LIMIT, AnyLock, Cut, Hand, Tasks, in_tasks, lease_of, otherwise, refused
from tests.support.waiters import nothing_left, writes
from tests.support.waiting import LOCK_TYPES, NAME, OWNER

NOT_OWNED = "it is not held by this caller"


@pytest.fixture(params=LOCK_TYPES)
def cut(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    """The servers of a lock, for each API class, which can be disconnected."""
    with Cut(request.param, engine_kind, list(valkeys)) as made:
        yield made


class Quiet:
    """Checks that the servers of a place get no command that writes."""

    def __init__(self, deployment: Tasks) -> None:
        self._stack = ExitStack()
        self._all = [self._stack.enter_context(Monitor(server)) for server in deployment.servers]

    def __enter__(self) -> Quiet:
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        try:
            if kind is None:
                assert [writes(monitor.seen()) for monitor in self._all] == [[]] * len(self._all)
        finally:
            self._stack.close()


async def everywhere(deployment: Tasks) -> None:
    """Wait until each server has the key, also those that were not needed for the quorum."""
    await soon(lambda: all(raw(server, "EXISTS", NAME) for server in deployment.servers))


def delete(deployment: Tasks) -> None:
    """Delete the key on all servers."""
    deployment.stranger.ask(["DEL", NAME])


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
        delete(deployment)
    else:
        clock(11)
        if call == "release":
            delete(deployment)  # as the server does when the TTL is over
    with pytest.raises(LockLost):
        await getattr(lock, call)(*[1][: call == "extend"])
    assert not lock.held
    assert await lock.owned() is False
    delete(deployment)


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


# ---- which task holds the lock ----


@in_tasks
async def test_two_tasks_with_one_object(deployment: Tasks, loop_kind: str) -> None:
    """In redis-py 416 the release by one task released the lock of the other."""
    lock = deployment.lock()
    holder = Hand(lock)
    lease = await holder.inside()
    assert lock.lease is None
    assert not lock.held
    assert lock.left() == 0.0
    with Quiet(deployment):
        for call in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned):
                await call()
        assert await lock.owned() is False
    assert await refused(lock)
    assert lease.held
    assert await holder.let_go()
    assert not await lock.locked()


@in_tasks
async def test_releasing_an_expired_lease_does_not_free_the_next_holders_lock(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    lock = deployment.lock(timeout=1)
    first = Hand(lock)
    await first.inside()
    await everywhere(deployment)
    clock(1)
    delete(deployment)  # as the server does when the TTL is over
    second = Hand(deployment.lock() if deployment.lock_type == "ReentrantLock" else lock)
    lease = await second.inside()
    with pytest.raises(LockLost):
        await first.let_go()
    assert lease.held or deployment.lock_type != "ReentrantLock"
    assert await refused(deployment.lock())
    assert await second.let_go()


@in_tasks
async def test_the_same_task_twice(deployment: Tasks) -> None:
    lock = deployment.lock()
    await lock.acquire()
    if deployment.lock_type == "ReentrantLock":
        assert await lock.acquire() is True
        await lock.release()
    else:
        with (
            Quiet(deployment),
            pytest.raises(LockError, match="is held by this caller already, and is not reentrant"),
        ):
            await lock.acquire()
    assert lock.held
    await lock.release()
    nothing_left(deployment.servers)


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
@in_tasks
async def test_a_hold_of_all_tasks(
    lock_type: str, engine_kind: str, valkeys: LocalNodes, loop_kind: str
) -> None:
    with Tasks(lock_type, engine_kind, list(valkeys)) as deployment:
        lock = deployment.lock(thread_local=False)
        assert await otherwise(lock.acquire)
        assert lock.held
        assert await lock.owned()
        assert await refused(lock)
        assert await otherwise(lambda: lock.extend(5))
        await otherwise(lock.release)
        assert not lock.held
        with pytest.raises(LockNotOwned):
            await lock.release()
        await lock.acquire()
        with pytest.raises(LockError, match="already"):
            await lock.acquire()
        await lock.release()
        nothing_left(deployment.servers)


@in_tasks
async def test_the_lock_belongs_to_the_task_that_calls_acquire(deployment: Tasks, loop_kind: str) -> None:
    """Whichever task runs the call."""
    lock = deployment.lock()

    async def by_timeout() -> bool:
        async with asyncio.timeout(LIMIT):
            return await lock.acquire()

    async def by_group() -> bool:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(lock.acquire())
        return task.result()

    for acquires in (
        lambda: asyncio.wait_for(lock.acquire(), LIMIT),
        lambda: asyncio.create_task(lock.acquire()),
        lambda: asyncio.shield(lock.acquire()),
        lambda: asyncio.gather(lock.acquire()),
        by_timeout,
        by_group,
    ):
        assert await acquires() in (True, [True])
        assert lock.held
        assert await asyncio.create_task(lock.owned())
        assert await asyncio.wait_for(lock.extend(3), LIMIT)
        assert await asyncio.wait_for(lock.reacquire(), LIMIT)
        assert await refused(lock)
        await asyncio.wait_for(lock.release(), LIMIT)
        assert not lock.held
    acquiring = lock.acquire()
    assert await otherwise(lambda: acquiring)
    assert lock.held
    releasing = lock.release()
    await otherwise(lambda: releasing)
    nothing_left(deployment.servers)


@in_tasks
async def test_a_call_created_in_a_loop_callback_belongs_to_the_task_that_awaits_it(
    deployment: Tasks,
) -> None:
    lock = deployment.lock()
    loop = asyncio.get_running_loop()
    calls: list[Any] = []

    def call() -> None:  # called by the loop, not by a task
        assert asyncio.current_task() is None
        assert (lock.lease, lock.held, lock.left()) == (None, False, 0.0)
        assert not lock.lost.is_set()
        with pytest.raises(RuntimeError, match="belongs to tasks"):
            lock.adopt(lease)
        calls.extend([lock.acquire(), lock.owned(), lock.extend(5), lock.release(), lock.release()])

    other = deployment.lock("other")
    await other.acquire()
    lease = lease_of(other)
    loop.call_soon(call)
    await turns()
    acquiring, owning, extending, releasing, again = calls
    with pytest.raises(LockNotOwned):
        await again
    assert await acquiring is True
    assert lock.held
    assert await owning is True
    assert await extending is True
    await releasing
    assert not lock.held
    await other.release()
    nothing_left(deployment.servers)


def test_calls_without_a_loop(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock()
    assert (lock.lease, lock.held) == (None, False)
    for make in (lock.acquire, lock.release, lock.owned, lambda: lock.extend(1), lock.locked):
        calling = make()
        with pytest.raises(RuntimeError, match=r"no task is running|no running event loop"):
            calling.send(None)
    acquiring, releasing = lock.acquire(), lock.release()

    async def main() -> None:
        assert await acquiring
        assert lock.held
        await releasing
        await redbolt.asyncio.close()

    run(main, loop_kind)
    nothing_left(deployment.servers)


@in_tasks
async def test_tasks_and_threads_exclude_one_another(deployment: Tasks, loop_kind: str) -> None:
    """Also if both are in one thread."""
    mine, theirs = deployment.lock(), deployment.thread_lock()
    await mine.acquire()
    assert not theirs.acquire(blocking=False)
    assert not await asyncio.to_thread(theirs.acquire, blocking=False)
    with pytest.raises(LockNotOwned):
        theirs.release()
    await mine.release()
    assert theirs.acquire(blocking=False)
    assert await refused(mine)
    assert not await mine.acquire(blocking=False)
    with pytest.raises(LockNotOwned):
        await mine.release()
    theirs.release()
    nothing_left(deployment.servers)


# ---- reentrant ----


@in_tasks
async def test_a_task_counts_by_any_object(reentrant: Tasks, loop_kind: str) -> None:
    first, second, shared = reentrant.lock(), reentrant.lock(timeout=20), reentrant.lock()
    server = reentrant.servers[0]
    assert isinstance(first, ReentrantLock)
    assert isinstance(second, ReentrantLock)
    await first.acquire()
    assert await second.acquire(blocking=False)
    assert first.hold_count == second.hold_count == 2
    token = lease_of(first).token
    assert raw(server, "HGETALL", NAME) == {token: b"2"}
    assert second.left() > 19 - SLACK
    assert await refused(first)
    assert await refused(shared)
    with pytest.raises(LockNotOwned):
        await otherwise(first.release)
    with pytest.raises(ValueError, match="not as the owner"):
        await first.acquire(token=f"{OWNER}mine")
    assert await asyncio.wait_for(first.acquire(), LIMIT)  # another task runs this call
    assert raw(server, "HGETALL", NAME) == {token: b"3"}
    for count in (2, 1):
        await (first if count == 1 else second).release()
        assert raw(server, "HGETALL", NAME) == {token: b"%d" % count}
        assert first.hold_count == count
        assert await first.owned()
    await second.release()
    assert first.hold_count == 0
    with pytest.raises(LockNotOwned):
        await first.release()
    nothing_left([server])


@in_tasks
async def test_an_acquire_after_a_loss_resets_the_hold_count(reentrant: Tasks) -> None:
    lock = reentrant.lock()
    await lock.acquire()
    await lock.acquire()
    delete(reentrant)
    assert await lock.acquire() is True
    assert lock.hold_count == 1  # type: ignore[union-attr]
    await lock.acquire()
    delete(reentrant)
    with pytest.raises(LockLost):
        await lock.release()
    assert lock.lease is None


@in_tasks
async def test_a_lock_is_freed_by_force(reentrant: Tasks, loop_kind: str) -> None:
    lock = reentrant.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.force_unlock() is False
    holder = Hand(reentrant.lock())
    await holder.inside()
    waiter = Hand(reentrant.lock())
    await waiter.in_line()
    assert await lock.force_unlock() is True
    await waiter.inside()
    with pytest.raises(LockLost):
        await holder.let_go()
    await waiter.let_go()
    await lock.acquire()
    await lock.acquire()
    assert await lock.force_unlock() is True
    assert lock.lease is None
    assert not lock.held
    nothing_left(reentrant.servers)
    raw(reentrant.servers[0], "SET", NAME, "text")
    assert await lock.force_unlock() is False
    assert raw(reentrant.servers[0], "GET", NAME) == b"text"


@in_tasks
async def test_force_unlock_raises_if_the_servers_are_unreachable(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    with Cut("ReentrantLock", engine_kind, list(valkeys)) as cut:
        lock = cut.lock()
        assert isinstance(lock, ReentrantLock)
        cut.cut()
        with pytest.raises(NodesUnavailable, match="cannot free"):
            await lock.force_unlock()


def test_a_reentrant_lock_always_belongs_to_a_task(engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(ValueError, match="thread_local must be True"):
        ReentrantLock(valkey.url, NAME, thread_local=False, engine=engine_kind)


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
    delete(deployment)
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
            delete(plain)
        elif way == "ran out":
            clock(11)
        else:
            await lock.release()

    with pytest.raises(LockNotOwned, match=text):
        async with plain.lock() as lock:
            await strike(lock)
    delete(plain)
    with pytest.raises(ZeroDivisionError) as caught:
        async with plain.lock() as lock:
            await strike(lock)
            1 / 0
    (note,) = caught.value.__notes__
    assert note.startswith("and the lock was not released cleanly: ")
    delete(plain)
    caplog.clear()
    async with plain.lock(raise_on_release_error=False) as lock:
        await strike(lock)
    (record,) = [one for one in caplog.records if one.name == "redbolt"]
    assert record.levelno == logging.WARNING
    assert "was not released cleanly" in record.getMessage()
    delete(plain)


@in_tasks
async def test_a_block_raises_lock_lost_if_its_lease_expired(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    """Also if the key still exists, because the clock of the server was not moved."""
    with pytest.raises(LockLost, match="was lost while its block ran: it ran out"):
        async with deployment.lock():
            clock(11)
    nothing_left(deployment.servers)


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
