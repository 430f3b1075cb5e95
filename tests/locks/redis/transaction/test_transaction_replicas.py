"""Transactions that wait until replicas have confirmed their writes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partialmethod
from typing import Any

import pytest

import redbolt
from redbolt import ReleaseUnconfirmed
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.transactions import (
    GuardedData,
    SoldOut,
    TransactionQueue,
    batch_outcomes,
    in_thread_or_task,
)


@pytest.fixture(scope="module")
def servers() -> Iterator[LocalNodes]:
    """A primary, and a replica that follows it."""
    with LocalNodes(2, config=("--repl-diskless-sync-delay", "0")) as nodes:
        primary, replica = nodes
        raw(replica, "REPLICAOF", primary.host, primary.port)
        eventually(lambda: raw(replica, "INFO", "replication")["master_link_status"] == "up", 20)
        yield nodes
        redbolt.close()


@pytest.fixture
def replica(servers: LocalNodes) -> Iterator[LocalNode]:
    """The replica, which is resumed after the test."""
    yield servers[1]
    servers[1].resume()
    eventually(lambda: raw(servers[0], "WAIT", 1, 100) == 1, 10)


@pytest.fixture
def data(api: str, engine_kind: str, lock_type: str, servers: LocalNodes) -> GuardedData:
    """An empty primary, for each combination of API, engine and lock type."""
    raw(servers[0], "FLUSHALL")
    return GuardedData(api, engine_kind, servers[0], lock_type)


def write(tx: Any, number: int) -> None:
    """Set the key to ``number + 1``, by assignment or by INCR, so that both commit scripts are covered."""
    if number:
        tx.run("INCR", "key")
    else:
        tx["key"] = 1


@in_thread_or_task
@pytest.mark.heavy
async def test_committed_data_is_on_the_replica_when_the_block_ends(
    data: GuardedData, replica: LocalNode
) -> None:
    async with data.block("key", lock=data.lock(replicas=1)) as tx:
        tx["key"] = 1
    assert raw(replica, "GET", "key") == b"1"
    async with data.block(lock=data.lock(replicas=1)) as tx:
        tx.run("INCR", "key")
    assert tx.results == [2]
    assert raw(replica, "GET", "key") == b"2"


@pytest.mark.slow
@in_thread_or_task
async def test_commit_succeeds_with_replica_fsync(data: GuardedData, servers: LocalNodes) -> None:
    for node in servers:
        raw(node, "CONFIG", "SET", "appendonly", "yes")
        raw(node, "CONFIG", "SET", "appendfsync", "always")
    try:
        async with data.block("key", lock=data.lock(replicas=1, replica_fsync=True)) as tx:
            tx["key"] = 1
        async with data.block(lock=data.lock(replicas=1, replica_fsync=True)) as tx:
            tx.run("INCR", "key")
        assert tx.results == [2]
    finally:
        for node in servers:
            raw(node, "CONFIG", "SET", "appendonly", "no")


@in_thread_or_task
async def test_commit_raises_release_unconfirmed_if_the_replica_stalls(
    data: GuardedData, replica: LocalNode
) -> None:
    """The data is written, and the error says so. The lock is free."""
    lock = data.lock(replicas=1)
    for number in range(2):
        with pytest.raises(ReleaseUnconfirmed, match="was written, but only 0 of 1 replicas have confirmed"):
            async with data.block("key", lock=lock) as tx:
                write(tx, number)
                replica.pause()
        assert data.ask("GET", "key") == b"%d" % (number + 1)
        assert data.is_free()
        replica.resume()
        eventually(lambda: data.ask("WAIT", 1, 100) == 1, 10)


def test_failed_function_keeps_its_own_error_in_an_unconfirmed_batch(
    data: GuardedData, replica: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sold_out(tx: Any) -> None:
        replica.pause()
        raise SoldOut

    def restock(tx: Any) -> None:
        tx["stock"] = 1

    # Only locks with the same replicas share a local queue, so the queue's first lock needs them too.
    monkeypatch.setattr(GuardedData, "lock", partialmethod(GuardedData.lock, replicas=1))
    with closing(TransactionQueue(data)) as queue:
        assert batch_outcomes(queue, sold_out, restock) == [SoldOut, ReleaseUnconfirmed]
    assert data.ask("GET", "stock") == b"1"


@in_thread_or_task
async def test_retried_commit_still_requires_replica_confirmation(
    data: GuardedData, replica: LocalNode
) -> None:
    """WAIT covers only its own connection's writes, and the retry uses a new connection."""
    with FaultProxy(data.server) as proxy:
        lock = data.lock(replicas=1, url=proxy.url)
        async with data.block(lock=lock) as tx:  # loads the scripts
            tx.run("SET", "key", 0)
        async with data.block(lock=lock) as tx:
            tx["key"] = 0
        for number in range(2):
            with pytest.raises(ReleaseUnconfirmed, match="was written, but only 0 of 1 replicas"):
                async with data.block("key", lock=lock) as tx:
                    write(tx, number)
                    replica.pause()
                    proxy.drop_reply(None, "reset")
            assert data.ask("GET", "key") == b"%d" % (number + 1)
            replica.resume()
            eventually(lambda: data.ask("WAIT", 1, 100) == 1, 10)
        assert proxy.replies_lost == 2
