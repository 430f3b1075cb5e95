"""The `lock_losses` fixture detects writes that code makes after losing its lock."""

from __future__ import annotations

import asyncio
import re
import sysconfig
from contextlib import suppress
from typing import Any

import pytest
import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
import redbolt.compat
from redbolt.local import LocalNode
from tests.support.clients import SLACK

pytest_plugins = ["redbolt.pytest_plugin"]


def sell(url: str, engine_kind: str) -> None:
    with redis.Redis.from_url(url) as shop, redbolt.Lock(url, "lock:chairs", 10, engine=engine_kind):
        left = int(shop.get("chairs") or 5)
        shop.set("chairs", left - 1)


def line_numbers(function: Any, *texts: str) -> list[int]:
    """Return the number of the first line in the function that contains each text."""
    import inspect

    source, first = inspect.getsourcelines(function)
    return [first + next(at for at, line in enumerate(source) if text in line) for text in texts]


def test_lock_losses_reports_a_write_after_the_loss(lock_losses, engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(AssertionError) as caught:
        lock_losses(lambda: sell(valkey.url, engine_kind))
    read, write = line_numbers(sell, "shop.get", "shop.set")
    here = __file__.rpartition("/")[2]
    found = re.findall(r"lost at (\S+): (\S+) wrote without the lock \((.*)\)", str(caught.value))
    assert found == [(f"{here}:{line}", f"{here}:{write}", "SET chairs") for line in (read, write)]


def test_lock_losses_accepts_writes_in_a_transaction(
    lock_losses, engine_kind: str, valkey: LocalNode
) -> None:
    def sell() -> None:
        with redbolt.Lock(valkey.url, "lock:chairs", 10, engine=engine_kind).transaction("chairs") as tx:
            left = int(tx["chairs"] or 5)
            tx["chairs"] = left - 1

    lock_losses(sell)


def test_lock_losses_checks_custom_write_functions(lock_losses, engine_kind: str, valkey: LocalNode) -> None:
    class Order:
        def save(self) -> None:
            """Write into a database."""

    def ship() -> None:
        with redbolt.Lock(valkey.url, "order:17", 10, engine=engine_kind) as lock:
            order = Order()
            if lock.held:
                order.save()

    with pytest.raises(AssertionError, match=r"\(save\)") as caught:
        lock_losses(ship, writes=[(Order, "save")])
    # Only a loss at the last line is reported, because the `lock.held` check catches earlier losses.
    assert str(caught.value).count("lost at") == 1
    lock_losses(ship)


def test_lock_losses_detects_pipeline_writes_in_tasks(
    lock_losses, engine_kind: str, valkey: LocalNode
) -> None:
    async def sell() -> None:
        async with (
            redis.asyncio.Redis.from_url(valkey.url) as shop,
            redbolt.asyncio.Lock(valkey.url, "lock:chairs", 10, engine=engine_kind),
        ):
            async with shop.pipeline() as pipe:
                pipe.decr("chairs")
                await pipe.execute()
        await redbolt.asyncio.close()

    with pytest.raises(AssertionError, match=r"\(DECRBY chairs\)"):
        lock_losses(sell)


def test_lock_losses_covers_multi_locks_and_acquires_in_wait_for(
    lock_losses, engine_kind: str, valkey: LocalNode
) -> None:
    def write() -> None:
        with redis.Redis.from_url(valkey.url) as shop:
            shop.set("total", 17)

    def with_multi_lock() -> None:
        locks = [redbolt.Lock(valkey.url, name, 10, engine=engine_kind) for name in ("a", "b")]
        with redbolt.MultiLock(*locks):
            write()

    async def with_wait_for() -> None:
        lock = redbolt.asyncio.Lock(valkey.url, "a", 10, engine=engine_kind)
        await asyncio.wait_for(lock.acquire(), 10 * SLACK)
        write()
        await lock.release()
        await redbolt.asyncio.close()

    for code in (with_multi_lock, with_wait_for):
        with pytest.raises(AssertionError, match=r"\(SET total\)"):
            lock_losses(code)


def test_lock_losses_fails_for_code_that_is_not_repeatable(
    lock_losses, engine_kind: str, valkey: LocalNode
) -> None:
    """`lock_losses` reruns the code for each loss, but `once` skips the job after its first run."""

    @redbolt.once(valkey.url, "report", "24h", engine=engine_kind)
    def report() -> None:
        with redis.Redis.from_url(valkey.url) as shop:
            shop.set("total", 17)

    with pytest.raises(AssertionError, match=r"test_losses.py:\d+ has run under a lock only the first time"):
        lock_losses(report)


def test_lock_losses_detects_json_and_stream_group_writes(
    lock_losses, engine_kind: str, valkey: LocalNode
) -> None:
    """The command counts as a write even if the test server does not know it."""
    for command in ("JSON.SET order $ 1", "XGROUP SETID orders ship 0"):

        def write(command_line: str = command) -> None:
            with (
                redis.Redis.from_url(valkey.url) as shop,
                redbolt.Lock(valkey.url, "order", 10, engine=engine_kind),
            ):
                with suppress(redis.ResponseError):
                    shop.execute_command(*command_line.split())

        with pytest.raises(AssertionError, match="wrote without the lock"):
            lock_losses(write)


def test_lock_losses_ignores_the_lock_of_redis_py_after_install(
    lock_losses, valkey: LocalNode, caplog
) -> None:
    def sell() -> None:
        with redis.Redis.from_url(valkey.url) as shop, shop.lock("lock:chairs", 10):
            shop.set("chairs", 4)

    undo = redbolt.compat.install()
    try:
        with pytest.raises(AssertionError, match="no line of code ran while a lock was held"):
            lock_losses(sell)
    finally:
        undo()
    assert [record for record in caplog.records if record.exc_info] == []


def test_lock_losses_fails_if_the_code_holds_no_lock(lock_losses) -> None:
    with pytest.raises(AssertionError, match="no line of code ran while a lock was held"):
        lock_losses(lambda: None)


def test_lock_losses_skips_redis_py_lines_outside_site_packages(
    lock_losses, valkey: LocalNode, monkeypatch
) -> None:
    monkeypatch.setattr("redbolt._tools.lock_losses._LIBRARY_PATHS", (sysconfig.get_path("stdlib"),))

    def read() -> None:
        with redbolt.Lock(valkey.url, "lock:chairs"):
            seen.append(shop.get("chairs"))  # only the first run connects

    seen = []
    with redis.Redis.from_url(valkey.url) as shop:
        lock_losses(read)
    assert 1 < len(seen) <= 3  # a run for each line of `read`, and none for those of redis-py


@pytest.mark.parametrize("caught", [(), (Exception,)], ids=["raises", "catches"])
@pytest.mark.heavy
def test_lock_losses_fails_if_the_lock_cannot_be_removed(lock_losses, redbolt_node, caught):
    runs = []

    def ship():
        runs.append(f"lock:{len(runs)}")
        redbolt_node.resume()
        lock = redbolt.Lock(redbolt_node.url, runs[-1], 10, node_timeout=1)
        stall = redbolt_node.pause if len(runs) > 1 else bool
        with suppress(*caught):
            lock.acquire(), stall()  # keep on one line: the server must be paused before the next line
            redbolt_node.resume()
            lock.release()

    with pytest.raises(redbolt.LockError, match="could not be taken away"):
        lock_losses(ship)


def test_lock_losses_treats_an_already_deleted_key_as_lost(lock_losses, valkey):
    def sell_after_a_flush():
        with redis.Redis.from_url(valkey.url) as shop, suppress(redbolt.LockLost):
            lock = redbolt.Lock(valkey.url, "lock:chairs", 10)
            lock.acquire(), shop.delete("lock:chairs")  # keep on one line: the key must be gone by the next
            shop.set("chairs", 1)
            lock.release()

    with pytest.raises(AssertionError, match=r"wrote without the lock \(SET chairs\)"):
        lock_losses(sell_after_a_flush)
