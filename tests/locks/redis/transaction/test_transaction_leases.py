"""How long a transaction waits, how long it may take, and what other processes notice."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from redbolt import LockLost, LockTimeout
from redbolt.local import LocalNode
from tests.support.clients import eventually, raw
from tests.support.leases import RENEWAL_DUE, key_ttl
from tests.support.programs import finish, program
from tests.support.requests import InBackground
from tests.support.transactions import (
    NAME,
    GuardedData,
    TransactionQueue,
    in_thread_or_task,
    wait_until_lock_free,
)

# ---- waiting ----


@pytest.mark.parametrize(
    "options", [{"blocking": False}, {"blocking_timeout": 0}, {"blocking_timeout": 0.02}]
)
def test_transaction_raises_lock_timeout_if_the_lock_stays_held(
    data: GuardedData, options: dict[str, Any]
) -> None:
    """The options go to the transaction or to the lock. The holder is a transaction or another client."""
    queue = TransactionQueue(data)

    @in_thread_or_task
    async def refused(data: GuardedData) -> None:
        for lock, arguments in ((data.lock(), options), (data.lock(**options), {})):
            with pytest.raises(LockTimeout):
                async with data.block("key", lock=lock, **arguments):
                    raise AssertionError("this block must not run")

    with queue.first("key") as tx:
        InBackground(lambda: refused(data=data)).result()
        tx["key"] = 1
    assert data.ask("GET", "key") == b"1"
    data.ask(*(["SET", NAME, "other"] if data.lock_type == "Lock" else ["HSET", NAME, "other:1", 1]))
    data.ask("PEXPIRE", NAME, 60_000)
    refused(data=data)
    data.ask("DEL", NAME)

    @in_thread_or_task
    async def granted(data: GuardedData) -> None:
        async with data.block("key", **options) as tx:
            assert tx["key"] == b"1"

    granted(data=data)
    queue.close()


def test_transactions_wait_for_a_holder_in_another_process(data: GuardedData) -> None:
    """The server notifies the first waiter, and the other waiters follow it."""
    data.ask(*(["SET", NAME, "other"] if data.lock_type == "Lock" else ["HSET", NAME, "other:1", 1]))
    data.ask("PEXPIRE", NAME, 60_000)
    queue = TransactionQueue(data)

    def add(tx: Any) -> None:
        tx["number"] = int(tx["number"] or 0) + 1

    add.keys = ("number",)  # type: ignore[attr-defined]
    lock = GuardedData("threads", data.engine_kind, data.server, data.lock_type).lock()
    adding = [InBackground(lambda: _add(lock))]
    eventually(lambda: lock._wait_queue.waiters, what="the caller has joined the local queue")
    adding += [queue.add(add) for _ in range(3)]
    data.ask("DEL", NAME)
    data.ask("PUBLISH", f"redisson_lock__channel:{{{NAME}}}", 0)
    for caller in adding:
        caller.result()
    assert data.ask("GET", "number") == b"4"
    queue.close()


def _add(lock: Any) -> None:
    with lock.transaction("number", blocking_timeout=30) as tx:
        tx["number"] = int(tx["number"] or 0) + 1


# ---- expired and lost leases ----


@in_thread_or_task
async def test_a_lost_lock_writes_nothing(data: GuardedData) -> None:
    lock = data.lock()
    for commands in (False, True):
        for other in (None, "other"):
            with pytest.raises(LockLost, match="was lost before its transaction ended: nothing was written"):
                async with data.block("key", lock=lock) as tx:
                    tx["key"] = "after"
                    if commands:
                        tx.run("RPUSH", "list", 1)
                    data.ask("DEL", NAME)
                    if other is not None:
                        data.ask("SET", NAME, other)
            assert data.ask("EXISTS", "key", "list") == 0
            assert data.is_free() is (other is None)
            data.ask("DEL", NAME)


def test_waiters_proceed_when_the_holders_lease_expires(
    data: GuardedData, clock: Callable[[float], None]
) -> None:
    """The block whose lease has expired writes nothing, although it started before the waiters' blocks."""
    queue = TransactionQueue(data)

    def add(tx: Any) -> None:
        tx["number"] = int(tx["number"] or 0) + 1

    add.keys = ("number",)  # type: ignore[attr-defined]
    with pytest.raises(LockLost), queue.first("number") as tx:
        others = [queue.add(add) for _ in range(3)]
        clock(31)  # advance the clock first, or it might expire the next holder's lease too
        data.ask("DEL", NAME)
        for other in others:
            other.result()
        add(tx)
    assert data.ask("GET", "number") == b"3"
    queue.add(add).result()
    assert data.ask("GET", "number") == b"4"
    assert data.is_free()
    queue.close()


def test_lease_is_renewed_inside_a_transaction_and_its_loss_is_reported(
    data: GuardedData, clock: Callable[[float], None]
) -> None:
    """Renewal also continues after a hand-off."""
    lost: list[str] = []
    options: dict[str, Any] = {"timeout": None, "on_lost": lambda lease, reason: lost.append(reason)}
    threads = GuardedData("threads", data.engine_kind, data.server, data.lock_type)
    locks = [threads.lock(**options) for _ in range(2)]
    inside, go = threading.Event(), threading.Event()

    def follow() -> None:
        with locks[1].transaction("key") as tx:
            inside.set()
            assert go.wait(20)
            tx["key"] = "second"

    with locks[0].transaction("key") as tx:
        following = InBackground(follow)
        queue = locks[0]._wait_queue
        eventually(lambda: queue.waiters, what="the caller has joined the local queue")
        length = key_ttl(data.server, NAME.encode())
        data.ask("PEXPIRE", NAME, 5000)
        clock(RENEWAL_DUE)
        eventually(lambda: key_ttl(data.server, NAME.encode()) > length - 2, what="the lease is renewed")
        tx["key"] = "first"
    inside.wait()
    assert data.ask("GET", "key") == b"first"
    data.ask("DEL", NAME)
    clock(RENEWAL_DUE)
    eventually(lambda: lost, what="the loss was reported")
    go.set()
    with pytest.raises(LockLost):
        following.result()
    assert len(lost) == 1
    assert data.ask("GET", "key") == b"first"


def test_waiter_acquires_anew_if_the_holders_lease_is_lost(
    data: GuardedData, clock: Callable[[float], None]
) -> None:
    """The third block begins when the loss of the second one is known, and acquires the lock anew."""
    threads = GuardedData("threads", data.engine_kind, data.server, data.lock_type)
    # The node timeout is longer than the clock jumps, so that they time out no request.
    locks = [threads.lock(timeout=None, node_timeout=2 * RENEWAL_DUE) for _ in range(3)]
    inside, go = threading.Event(), threading.Event()

    leases = []

    def second() -> None:
        with locks[1].transaction("key") as tx:
            leases.append(tx.lease)
            inside.set()
            assert go.wait(20)
            tx["key"] = "second"

    def third() -> None:
        with locks[2].transaction("key") as tx:
            tx["key"] = "third"

    with locks[0].transaction("key") as tx:
        following = []
        for number, block in enumerate((second, third), 1):
            following.append(InBackground(block))
            queue = locks[0]._wait_queue
            eventually(
                lambda number=number, queue=queue: len(queue.waiters) == number,
                what="the caller has joined the local queue",
            )
        tx["key"] = "first"
    assert inside.wait(20)
    data.ask("DEL", NAME)
    clock(RENEWAL_DUE)
    eventually(lambda: not leases[0].held, what="the loss was noticed")
    clock(1)  # makes the waiter check the holder's lease
    following[1].result()
    go.set()
    with pytest.raises(LockLost):
        following[0].result()
    assert data.ask("GET", "key") == b"third"
    assert data.is_free()


def test_transaction_that_exceeds_max_hold_writes_nothing(
    data: GuardedData, clock: Callable[[float], None]
) -> None:
    lock = GuardedData("threads", data.engine_kind, data.server, data.lock_type).lock(
        timeout=None, max_hold=30
    )
    with pytest.raises(LockLost), lock.transaction("key") as tx:
        tx["key"] = 1
        clock(31)
        eventually(lambda: not lock.held, what="the lease has ended at max_hold")
        data.ask("DEL", NAME)
    assert not data.ask("EXISTS", "key")


# ---- forks and several processes ----


@pytest.mark.slow
@pytest.mark.parametrize("local_queue", [True, False])
def test_forked_child_cannot_commit_the_parents_transaction(
    engine_kind: str, valkey: LocalNode, local_queue: bool
) -> None:
    with program(
        "transactions", "fork_inside", url=valkey.url, engine_kind=engine_kind, local_queue=local_queue
    ) as process:
        messages, unwritten, key, other = json.loads(finish(process))
    assert messages == ["the transaction on lock 'lock' belongs to the parent of this process", "taken"]
    assert (unwritten, key, other) == (True, "parent", "child")
    wait_until_lock_free(valkey, "lock")


@pytest.mark.slow
def test_transactions_of_two_processes_exclude_each_other(engine_kind: str, valkey: LocalNode) -> None:
    """Each process uses both transactions and plain `with` blocks."""
    times = 40
    with ExitStack() as stack:
        processes = [
            stack.enter_context(
                program("transactions", "count", url=valkey.url, engine_kind=engine_kind, times=times)
            )
            for _ in range(2)
        ]
        for process in processes:
            finish(process)
    assert raw(valkey, "GET", "number") == b"%d" % (6 * times)
    wait_until_lock_free(valkey, "lock")
