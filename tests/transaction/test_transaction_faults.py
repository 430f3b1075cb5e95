"""Lost replies and lost servers: a transaction is written once or not at all, and its caller learns which."""

from __future__ import annotations

from typing import Any

import pytest

from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._transaction.changes import Changes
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

SOON = 0.15 * SLACK
"""Time limit per node in seconds, for tests that wait until it has passed."""


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("then", ["reset", "silence"])
@in_thread_or_task
async def test_a_lost_reply_to_the_commit(data: GuardedData, proxy: FaultProxy, then: Any) -> None:
    """The server has written. The commit is sent again, and is not executed again."""
    lock = data.lock(node_timeout=SOON)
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
async def test_a_commit_that_does_not_arrive(data: GuardedData, proxy: FaultProxy) -> None:
    lock = data.lock(node_timeout=SOON)
    for _ in range(2):
        async with data.block("key", lock=lock) as tx:
            tx["key"] = "before"
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "after"
        proxy.blackhole("up")
        before = proxy.connections
        healing = InBackground(
            lambda: eventually(lambda: proxy.connections > before) and proxy.clear_faults()
        )
    healing.result()
    assert data.ask("GET", "key") == b"after"
    assert data.is_free()


@pytest.mark.timing
@pytest.mark.slow
@in_thread_or_task
async def test_a_lost_reply_to_the_acquire(data: GuardedData, proxy: FaultProxy) -> None:
    lock = data.lock(node_timeout=SOON)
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
async def test_a_server_that_is_down(data: GuardedData, proxy: FaultProxy) -> None:
    lock = data.lock(node_timeout=SOON, blocking_timeout=SOON)
    async with data.block("key", lock=lock) as tx:
        tx["key"] = "before"
    proxy.refuse()
    proxy.reset_connections()
    with pytest.raises(NodesUnavailable):
        async with data.block("key", lock=lock):
            raise AssertionError("the block does not begin")
    proxy.clear_faults()
    lock = data.lock(node_timeout=SOON, blocking_timeout=5)
    async with data.block("key", lock=lock) as tx:
        assert tx["key"] == b"before"


@pytest.mark.timing
@pytest.mark.slow
def test_a_server_that_does_not_come_back(
    data: GuardedData, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbolt._transaction.commit._RESOLVE_TIMEOUT_NS", int(2 * SOON * 1e9))

    @in_thread_or_task
    async def use(data: GuardedData) -> None:
        lock = data.lock(node_timeout=SOON)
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
async def test_a_server_that_was_restarted(data: GuardedData) -> None:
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
def test_lost_replies_while_others_wait(data: GuardedData, proxy: FaultProxy, then: Any) -> None:
    data.limit = SOON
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


def test_a_late_duplicate_changes_nothing(valkey: LocalNode) -> None:
    def commit(number, value):
        changes = Changes()
        changes.assign(b"key", value)
        return run_commit_script(valkey, changes, number, {(b"GET", b"key"): b"read"})

    raw(valkey, "SET", NAME, "token", "PX", 50_000)
    assert commit(1, b"refused") == b"CHANGED 3"
    assert raw(valkey, "PTTL", "receipt") > 40_000  # for as long as the lock
    raw(valkey, "SET", "key", "read")
    assert commit(1, b"refused") == b"CHANGED 3"  # its caller was told so
    assert commit(2, b"written") == b"DONE"
    assert not raw(valkey, "EXISTS", NAME)
    raw(valkey, "SET", NAME, "another")
    assert commit(2, b"late") == b"DONE"
    raw(valkey, "DEL", "receipt")
    assert commit(2, b"late") == b"LOST"
    assert raw(valkey, "MGET", "key", NAME) == [b"written", b"another"]
