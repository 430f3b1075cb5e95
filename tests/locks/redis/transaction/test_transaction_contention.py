"""Transactions that wait for each other: in threads, in tasks, and in both."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockTimeout, TransactionError
from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.deployments import command_calls
from tests.support.event_loops import run
from tests.support.requests import InBackground
from tests.support.transactions import NAME, GuardedData, TransactionQueue

INCREMENTS = 40


def count_in_threads(
    data: GuardedData, threads: int, times: int = INCREMENTS, **options: Any
) -> list[InBackground[None]]:
    """Start threads that add 1 to a number."""
    data = GuardedData("threads", data.engine_kind, data.server, data.lock_type)

    def work() -> None:
        lock = data.lock(**options)
        for _ in range(times):
            with lock.transaction("number") as tx:
                tx["number"] = int(tx["number"] or 0) + 1

    return [InBackground(work) for _ in range(threads)]


async def count_in_tasks(data: GuardedData, tasks: int, times: int = INCREMENTS, **options: Any) -> None:
    """Run tasks that add 1 to a number."""
    data = GuardedData("tasks", data.engine_kind, data.server, data.lock_type)

    async def work(number: int) -> None:
        lock = data.lock(**options)
        for _ in range(times):
            async with lock.transaction("number") as tx:
                before = int(tx["number"] or 0)
                if number % 2:
                    await asyncio.sleep(0)
                tx["number"] = before + 1

    try:
        await asyncio.gather(*map(work, range(tasks)))
    finally:
        await redbolt.asyncio.close()


OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "renewed": {"timeout": None},
    "max_hold": {"timeout": None, "max_hold": 100},
    "on_lost": {"on_lost": print},
    "no hand-offs": {"max_handoffs": 0},
    "few hand-offs": {"max_handoffs": 3},
    "no local queue": {"local_queue": False, "sleep": 0.001},
    "polling": {"waiting": "polling", "sleep": 0.001},
}


@pytest.mark.parametrize("options", OPTIONS)
def test_concurrent_increments_are_exact_with_each_lock_option(data: GuardedData, options: str) -> None:
    """No increment is lost."""
    more = OPTIONS[options]
    times = 15
    if data.api == "threads":
        for caller in count_in_threads(data, 4, times, **more):
            caller.result(30)
    else:
        run(lambda: count_in_tasks(data, 4, times, **more))
    assert data.ask("GET", "number") == b"%d" % (4 * times)
    assert data.is_free()


@pytest.mark.slow
@pytest.mark.parametrize("thread_local", [True, False])
def test_threads_and_two_event_loops_lose_no_increment(
    engine_kind: str, valkey: LocalNode, thread_local: bool
) -> None:
    data = GuardedData("threads", engine_kind, valkey)
    threads = count_in_threads(data, 3, thread_local=thread_local)
    loops = [InBackground(lambda: run(lambda: count_in_tasks(data, 3))) for _ in range(2)]
    for caller in [*threads, *loops]:
        caller.result(30)
    assert raw(valkey, "GET", "number") == b"%d" % (9 * INCREMENTS)
    assert data.is_free()


@pytest.mark.slow
def test_plain_blocks_and_transactions_exclude_each_other(data: GuardedData) -> None:
    """No increment is lost."""
    threads = GuardedData("threads", data.engine_kind, data.server, data.lock_type)

    def plain() -> None:
        lock = threads.lock()
        for _ in range(INCREMENTS):
            with lock:
                raw(data.server, "SET", "number", int(raw(data.server, "GET", "number") or 0) + 1)

    others = [InBackground(plain) for _ in range(2)]
    if data.api == "threads":
        others += count_in_threads(data, 2)
    else:
        run(lambda: count_in_tasks(data, 2))
    for caller in others:
        caller.result(30)
    assert data.ask("GET", "number") == b"%d" % (4 * INCREMENTS)
    assert data.is_free()


@pytest.mark.heavy
def test_threads_sharing_one_lock_object_lose_no_increment(engine_kind: str, valkey: LocalNode) -> None:
    data = GuardedData("threads", engine_kind, valkey)
    for thread_local in (True, False):
        lock = data.lock(thread_local=thread_local)

        def work(lock: Any = lock) -> None:
            for _ in range(INCREMENTS):
                with lock.transaction("number") as tx:
                    tx["number"] = int(tx["number"] or 0) + 1

        for caller in [InBackground(work) for _ in range(4)]:
            caller.result(30)
    assert raw(valkey, "GET", "number") == b"%d" % (8 * INCREMENTS)


@pytest.mark.parametrize("where", ["before its block", "at its end"])
@pytest.mark.usefixtures("manual_gc")
def test_closed_event_loop_does_not_block_other_transactions(
    engine_kind: str, lock_type: str, valkey: LocalNode, where: str
) -> None:
    """The loop's task waits forever, either for the lock or for the reply to its commit."""
    data = GuardedData("tasks", engine_kind, valkey, lock_type)
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda loop, context: None)
    threads = GuardedData("threads", data.engine_kind, data.server, data.lock_type)
    ending = False

    async def use() -> None:
        nonlocal ending
        async with data.lock().transaction("key") as tx:
            tx["key"] = 1
            data.ask("CLIENT", "PAUSE", 60_000, "WRITE")
            ending = True

    async def wait_until(reached: Callable[[], object]) -> None:
        while not reached():
            await asyncio.sleep(0)

    if where == "before its block":
        lock = threads.lock()
        with lock.transaction("key"):
            task = loop.create_task(use())
            loop.run_until_complete(wait_until(lambda: lock._wait_queue.waiters))
            loop.close()
    else:
        task = loop.create_task(use())
        loop.run_until_complete(wait_until(lambda: ending))
        loop.close()
        data.ask("CLIENT", "UNPAUSE")
    assert not task.done()
    data.ask("DEL", NAME)

    def follow() -> None:
        with threads.lock().transaction("key") as tx:
            tx["key"] = 2

    InBackground(follow).result()
    assert data.ask("GET", "key") == b"2"


@pytest.mark.slow
@pytest.mark.usefixtures("manual_gc")
def test_waiter_acquires_if_the_event_loop_closes_during_the_hand_off(engine_kind, lock_type, valkey) -> None:
    """The task never gets its reply. The thread that it chose as the next waiter returns to the queue."""
    data, threads = (
        GuardedData("tasks", engine_kind, valkey, lock_type),
        GuardedData("threads", engine_kind, valkey, lock_type),
    )
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda loop, context: None)
    lock = threads.lock(timeout=2, node_timeout=0.5)
    inside = threading.Event()

    async def use() -> None:
        async with data.lock(timeout=2).transaction("key") as tx:
            inside.set()
            while not lock._wait_queue.waiters:
                await asyncio.sleep(0)
            tx["key"] = 1
            loop.stop()

    def follow() -> None:
        assert inside.wait(20)
        with lock.transaction("key") as tx:
            tx["key"] = 2

    following = InBackground(follow)
    task = loop.create_task(use())
    loop.run_forever()
    loop.close()
    assert not task.done()
    following.result(30)
    assert data.ask("GET", "key") == b"2"


# ---- hand-offs ----


@pytest.mark.usefixtures("untimed_turns")
def test_one_request_commits_hands_off_and_reads(queue: TransactionQueue) -> None:
    server, tokens = queue.data.server, set()

    def block(tx):
        tokens.add(tx.lease.token)
        assert tx.lease._ttl_ms == 30_000
        tx["number"] = int(tx["number"]) + 1

    with queue.first("number") as tx:  # loads the script
        tx["number"] = 0
    with queue.first("number") as tx:
        others = [queue.add(with_keys(block, "number")) for _ in range(10)]
        raw(server, "CONFIG", "RESETSTAT")
        tx["number"] = 1
    for other in others:
        other.result()
    assert raw(server, "GET", "number") == b"11"
    assert len(tokens) == 10
    assert command_calls(server, "DEL") == 11  # one for each commit
    # No waiter polls. The one permitted GETRANGE checks the key's type after a second of waiting.
    assert command_calls(server, "GETRANGE") <= 1
    assert command_calls(server, "HEXISTS") == (0 if queue.data.lock_type == "Lock" else 11)
    assert queue.data.is_free()


def with_keys(run: Callable[[Any], None], *keys: str) -> Callable[[Any], None]:
    """Declare the keys that a block reads, and return the block."""
    run.keys = keys  # type: ignore[attr-defined]
    return run


def add(key: str) -> Callable[[Any], None]:
    """A block that adds 1 to a key."""

    def block(tx: Any) -> None:
        tx[key] = int(tx[key] or 0) + 1

    return with_keys(block, key)


def test_writes_of_a_failed_commit_are_invisible_to_the_next_transaction(queue: TransactionQueue) -> None:
    server = queue.data.server
    raw(server, "RPUSH", "list", "x")

    def wrong(tx: Any) -> None:
        tx["list"] = "a string"
        tx["a"] = 100

    with queue.first("a") as tx:
        refused, later = queue.add(with_keys(wrong)), queue.add(add("a"))
        tx["a"] = 1
    with pytest.raises(TransactionError, match=r"the transaction.*wrote nothing.*'list': WRONGTYPE"):
        refused.result()
    later.result()
    assert raw(server, "GET", "a") == b"2"
    assert raw(server, "TYPE", "list") == b"list"
    assert queue.data.is_free()


def test_block_sees_writes_that_the_previous_holder_made_with_a_plain_client(queue: TransactionQueue) -> None:
    server = queue.data.server

    def own_client(tx: Any) -> None:
        assert raw(server, "INCRBY", "number", 10) == 11

    with queue.first("number") as tx:
        others = [queue.add(with_keys(own_client, "number")), queue.add(add("number"))]
        tx["number"] = 1
    for other in others:
        other.result()
    assert raw(server, "GET", "number") == b"12"


def test_an_error_in_a_block_does_not_stop_the_others(queue: TransactionQueue) -> None:
    def fails(tx: Any) -> None:
        tx["number"] = 100
        raise ZeroDivisionError

    with_keys(fails, "number")
    with queue.first("number") as tx:
        others = [queue.add(add("number")), queue.add(fails), queue.add(add("number")), queue.add(fails)]
        tx["number"] = 1
    others[0].result()
    others[2].result()
    for caller in (others[1], others[3]):
        with pytest.raises(ZeroDivisionError):
            caller.result()
    assert raw(queue.data.server, "GET", "number") == b"3"
    assert queue.data.is_free()


def test_hand_off_reads_keys_that_the_previous_holder_did_not_read(queue: TransactionQueue) -> None:
    server = queue.data.server
    raw(server, "MSET", "a", 1, "b", 2)
    with queue.first("a") as tx:
        others = [queue.add(add("b")), queue.add(add("a")), queue.add(add("c"))]
        tx["a"] = 10
    for other in others:
        other.result()
    assert raw(server, "MGET", "a", "b", "c") == [b"11", b"3", b"1"]


def test_queued_transactions_with_commands_get_their_own_results(queue: TransactionQueue) -> None:
    results = []

    def command(tx: Any) -> None:
        tx.run("INCRBY", "number", 10)
        results.append(tx)

    with_keys(command)
    with queue.first("number") as tx:
        others = [queue.add(block) for block in (add("number"), command, add("number"), command)]
        tx["number"] = 1
    for other in others:
        other.result()
    assert [tx.results for tx in results] == [[12], [23]]
    assert raw(queue.data.server, "GET", "number") == b"23"


# ---- nested blocks ----


def test_nested_transaction_on_the_same_lock_raises(engine_kind: str, valkey: LocalNode) -> None:
    threads_before = threading.active_count()
    for lock_type in ("Lock", "ReentrantLock"):
        data = GuardedData("threads", engine_kind, valkey, lock_type)
        lock, same = data.lock(), data.lock()
        with lock, pytest.raises(LockError, match="this caller already holds"), lock.transaction():
            pass
        with lock.transaction("key") as tx:
            with pytest.raises(LockError, match="this caller already holds"), lock.transaction():
                pass
            text = "it would wait for itself" if lock_type == "Lock" else "this caller already holds"
            with pytest.raises(LockError, match=text), same.transaction():
                pass
            with (
                pytest.raises(LockTimeout if lock_type == "Lock" else LockError),
                same.transaction(blocking=False),
            ):
                pass
            with pytest.raises(RuntimeError, match="can be used once"), tx:
                pass
            with data.lock("another").transaction("other") as other:
                other["other"] = 1
            tx["key"] = lock_type
        with pytest.raises(RuntimeError, match="can be used once"), tx:
            pass
        assert raw(valkey, "GET", "key") == lock_type.encode()
        assert data.is_free()
        assert threading.active_count() < threads_before + 10
