"""Lost replies and lost servers: a transaction is written once or not at all, and its caller learns which."""

from __future__ import annotations

from typing import Any

import pytest

from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._locks.redis.transaction.changes import Changes
from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.transactions import (
    NAME,
    GuardedData,
    TransactionQueue,
    in_thread_or_task,
    run_commit_script,
    wait_until_lock_free,
)

NODE_TIMEOUT = 0.15 * SLACK
"""The node timeout in seconds, for tests that wait until it has elapsed."""


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("then", ["reset", "silence"])
@in_thread_or_task
async def test_commit_is_applied_once_if_its_reply_is_lost(
    data: GuardedData, proxy: FaultProxy, then: Any
) -> None:
    """The client resends a commit that the server has already applied, and gets the original result."""
    lock = data.lock(node_timeout=NODE_TIMEOUT)
    async with data.block("key", lock=lock) as tx:  # loads the script
        tx["key"] = 0
    async with data.block("key", lock=lock) as tx:
        tx.run("INCR", "key")
    for number in range(1, 3):
        async with data.block("key", lock=lock) as tx:
            tx.run("INCR", "key")
            tx.run("GET", "key")
            proxy.drop_reply(None, then)
        assert tx.results == [number + 1, b"%d" % (number + 1)]
        assert data.is_free()
    for number in range(2):
        async with data.block("key", lock=lock) as tx:
            tx["key"] = number
            tx["other"] = number
            proxy.drop_reply(None, then)
        assert data.ask("MGET", "key", "other") == [b"%d" % number] * 2
        assert data.is_free()
    with timing_check():
        assert proxy.replies_lost == 4


@pytest.mark.timing
@pytest.mark.slow
@in_thread_or_task
async def test_dropped_commit_is_retried_on_a_new_connection(data: GuardedData, proxy: FaultProxy) -> None:
    lock = data.lock(node_timeout=NODE_TIMEOUT)
    for _ in range(2):
        async with data.block("key", lock=lock) as tx:
            tx["key"] = "before"
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "after"
        proxy.blackhole("up")
        before = proxy.connections
        restoring = InBackground(
            lambda: eventually(lambda: proxy.connections > before) and proxy.clear_faults()
        )
    restoring.result()
    assert data.ask("GET", "key") == b"after"
    assert data.is_free()


@pytest.mark.timing
@pytest.mark.slow
@in_thread_or_task
async def test_transaction_succeeds_if_the_acquire_reply_is_lost(
    data: GuardedData, proxy: FaultProxy
) -> None:
    lock = data.lock(node_timeout=NODE_TIMEOUT)
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "x"
    for then in ("reset", "silence"):
        proxy.drop_reply("SET" if data.lock_type == "Lock" else "EVALSHA", then)  # type: ignore[arg-type]
        async with data.block("key", lock=lock) as tx:
            tx["key"] = then
        assert data.ask("GET", "key") == then.encode()
        wait_until_lock_free(data.server)


@pytest.mark.timing
@in_thread_or_task
async def test_transaction_raises_nodes_unavailable_while_the_server_is_down(
    data: GuardedData, proxy: FaultProxy
) -> None:
    lock = data.lock(node_timeout=NODE_TIMEOUT, blocking_timeout=NODE_TIMEOUT)
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "before"
    proxy.refuse()
    proxy.reset_connections()
    with pytest.raises(NodesUnavailable):
        async with data.block("key", lock=lock):
            raise AssertionError("this block must not run")
    proxy.clear_faults()
    lock = data.lock(node_timeout=NODE_TIMEOUT, blocking_timeout=5)
    async with data.block("key", lock=lock) as tx:
        assert tx["key"] == b"before"


@pytest.mark.timing
@pytest.mark.slow
def test_commit_raises_release_unconfirmed_if_the_server_stays_down(
    data: GuardedData, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "redbolt._locks.redis.transaction.commit._UNKNOWN_OUTCOME_TIMEOUT_NS", int(2 * NODE_TIMEOUT * 1e9)
    )

    @in_thread_or_task
    async def use(data: GuardedData) -> None:
        lock = data.lock(node_timeout=NODE_TIMEOUT)
        for commands in (False, True):
            with pytest.raises(ReleaseUnconfirmed, match="was written is not known"):
                async with data.block("key", lock=lock) as tx:
                    tx["key"] = "after"
                    if commands:
                        tx.run("INCR", "number")
                    proxy.refuse()
                    proxy.reset_connections()
            proxy.clear_faults()
            wait_until_lock_free(data.server)
            async with data.block("key", lock=lock) as tx:
                assert tx["key"] in (None, b"after")

    use(data=data)


@in_thread_or_task
async def test_commit_raises_lock_lost_after_a_server_restart(data: GuardedData) -> None:
    lock = data.lock()
    with pytest.raises(LockLost, match="nothing was written"):
        async with data.block("key", lock=lock) as tx:
            tx["key"] = "after"
            data.server.kill()
            data.server.start(empty=True)
    assert data.ask("DBSIZE") == 0
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "new"
    assert data.ask("GET", "key") == b"new"


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("then", ["reset", "silence"])
def test_queued_transactions_are_applied_once_despite_lost_replies(
    data: GuardedData, proxy: FaultProxy, then: Any
) -> None:
    data.limit = NODE_TIMEOUT
    queue = TransactionQueue(data)

    def add(tx: Any) -> None:
        tx["number"] = int(tx["number"] or 0) + 1

    add.keys = ("number",)  # type: ignore[attr-defined]
    queue.add(add).result()
    with queue.first("number") as tx:
        others = [queue.add(add) for _ in range(6)]
        add(tx)
        proxy.drop_reply("EVALSHA", then)
        proxy.drop_reply("EVALSHA", then, after=1)
    for other in others:
        other.result(30)
    assert data.ask("GET", "number") == b"8"
    wait_until_lock_free(data.server)
    queue.close()


def test_delayed_duplicate_of_a_commit_changes_nothing(valkey: LocalNode) -> None:
    def commit(number, value):
        changes = Changes()
        changes.assign(b"key", value)
        return run_commit_script(valkey, changes, number, {(b"GET", b"key"): b"read"})

    raw(valkey, "SET", NAME, "token", "PX", 50_000)
    assert commit(1, b"refused") == b"CHANGED 3"
    assert raw(valkey, "PTTL", "receipt") > 40_000  # the receipt lasts as long as the lock
    raw(valkey, "SET", "key", "read")
    assert commit(1, b"refused") == b"CHANGED 3"  # the duplicate gets the original result
    assert commit(2, b"written") == b"DONE"
    assert not raw(valkey, "EXISTS", NAME)
    raw(valkey, "SET", NAME, "another")
    assert commit(2, b"late") == b"DONE"
    raw(valkey, "DEL", "receipt")
    assert commit(2, b"late") == b"LOST"
    assert raw(valkey, "MGET", "key", NAME) == [b"written", b"another"]
