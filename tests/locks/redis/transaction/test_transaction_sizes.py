"""A large value or a burst of large commits harms no other caller on the same connection."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
from redbolt._redis.engine.event_loop import loop_engine
from redbolt._redis.protocol.commands import EXISTS
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._services.idempotent.runs import record_key
from tests.support.clients import eventually
from tests.support.deployments import command_calls
from tests.support.event_loops import run
from tests.support.transactions import GuardedData, in_thread_or_task

TOO_LARGE = "reads at most 200,000 bytes"
HUGE = b"x" * 2_000_000


def client_ids(data: GuardedData) -> set[bytes]:
    """Return the IDs of the server's connections, except the connection that asks."""
    listing = data.ask("CLIENT", "LIST")
    lines = (listing.encode() if isinstance(listing, str) else listing).splitlines()
    return {line.split()[0] for line in lines if b"cmd=client|list" not in line}


@pytest.mark.parametrize("when", ["start", "fetch"])
@pytest.mark.parametrize("item", ["huge", ("hash", "field")], ids=["GET", "HGET"])
@in_thread_or_task
async def test_reading_an_oversized_value_raises_and_keeps_the_connection(
    data: GuardedData, item, when: str
) -> None:
    data.ask("SET", "huge", HUGE)
    data.ask("HSET", "hash", "field", HUGE)
    key = item if isinstance(item, str) else redbolt.Field(*item)

    async def read() -> None:
        async with data.block(*[key][: when == "start"]) as tx:
            fetched = tx.fetch(key)
            if data.api == "tasks":
                await fetched

    async with data.block("small"):
        pass
    before = client_ids(data)
    with pytest.raises(ValueError, match=TOO_LARGE):
        await read()
    assert data.is_free()
    assert client_ids(data) == before


def test_a_commit_succeeds_although_the_next_holder_reads_a_huge_value(queue) -> None:
    queue.data.ask("SET", "huge", HUGE)

    def reader(tx) -> None:
        raise AssertionError("the update ran although its read should have failed")

    reader.keys = ("huge",)
    with queue.first("small") as tx:
        waiter = queue.add(reader)
        tx["small"] = "written"
    with pytest.raises(ValueError, match=TOO_LARGE):
        waiter.result()
    assert queue.data.ask("STRLEN", "small") == len("written")
    assert queue.data.is_free()


def test_tasks_on_other_locks_do_not_notice_a_huge_value(engine_kind: str, lock_type: str, valkey) -> None:
    data = GuardedData("tasks", engine_kind, valkey, lock_type)
    data.ask("SET", "huge", HUGE)
    data.ask("SET", record_key(b"paid"), HUGE)

    @redbolt.idempotent(valkey.url, "paid", engine=engine_kind)
    async def pay() -> int:
        return 1

    async def other(number: int) -> None:
        for _ in range(5):
            async with data.lock(f"other:{number}"):
                pass

    async def main() -> list[object]:
        huge = data.lock().update(lambda tx: None, "huge")
        results = await asyncio.gather(huge, pay(), *map(other, range(10)), return_exceptions=True)
        await redbolt.asyncio.close()
        return results

    results = run(main)
    assert [type(result) for result in results[:2]] == [ValueError, ValueError]
    assert results[2:] == [None] * 10


@pytest.mark.parametrize("commits", [False, True], ids=["reads", "commits"])
def test_burst_of_large_requests_survives_a_blocked_event_loop(
    engine_kind: str, valkey, clock, commits: bool
) -> None:
    """The blocked loop lets the socket buffers fill up. The delay must not count as a server timeout."""
    data, value = GuardedData("tasks", engine_kind, valkey), "x" * 190_000
    data.limit = 20
    data.ask("SET", "data", value)
    reads = (
        pack_command((b"GET", b"data")) if not commits else pack_command((b"SET", b"data", value.encode()))
    )

    async def main() -> set[int]:
        engine = loop_engine(data.lock()._lock_engine)
        await engine.request(engine.votes(), EXISTS, b"data", (), 1, 20 * 10**9)
        all_votes = [engine.votes(reads, 1) for _ in range(300)]
        futures = [engine.request(votes, EXISTS, b"data", (), 1, 20 * 10**9) for votes in all_votes]
        await asyncio.sleep(0)
        eventually(lambda: command_calls(valkey, "exists") > before + 3)
        data.ask("PING")  # by now the server has written its first replies
        clock(30)
        await asyncio.gather(*futures)
        await redbolt.asyncio.close()
        return {votes.verdict for votes in all_votes}

    before = command_calls(valkey, "exists")
    assert run(main) == {GRANTED}


def test_burst_of_large_commits_is_fully_written(data: GuardedData) -> None:
    """The server does not know the script yet, so the first commits are sent twice."""
    data.limit, numbers, value = 30, range(60), "x" * 190_000

    def write(number: int) -> object:
        return data.lock(f"lock:{number}").update(lambda tx: tx.set(f"data:{number}", value))

    async def in_tasks() -> None:
        await asyncio.gather(*map(write, numbers))
        await redbolt.asyncio.close()

    if data.api == "tasks":
        run(in_tasks)
    else:
        with ThreadPoolExecutor(20) as threads:
            list(threads.map(write, numbers))
    assert {data.ask("STRLEN", f"data:{number}") for number in numbers} == {len(value)}
