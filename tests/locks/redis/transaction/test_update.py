"""``lock.update``: functions that wait for one lock are run by its holder, and committed together."""

import asyncio
import contextvars
import functools

import pytest

import redbolt
import redbolt.asyncio
from redbolt import Field, LockLost, LockTimeout, Member, TransactionConflict, TransactionError
from redbolt._locks.redis.transaction.update import MAX_BATCH, MAX_RUNS
from tests.support.clients import raw
from tests.support.deployments import command_calls
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.transactions import (
    NAME,
    SoldOut,
    TransactionQueue,
    batch_outcomes,
    sell,
    wait_until_lock_free,
)


def test_waiting_functions_run_in_order_and_commit_once(queue):
    queue.data.ask("SET", "stock", 3)
    assert batch_outcomes(queue, *[sell] * 5) == [2, 1, 0, SoldOut, SoldOut]
    assert queue.data.ask("GET", "stock") == b"0"
    assert command_calls(queue.data.server, "DEL") == 1


def test_a_function_that_raises_writes_nothing_and_harms_no_other(queue):
    def fails(tx):
        tx["stock"] = 100
        tx.run("RPUSH", "orders", 1)
        raise ZeroDivisionError

    def too_large(tx):
        tx["stock"] = "x" * 300_000

    queue.data.ask("SET", "stock", 3)
    found = batch_outcomes(queue, fails, sell, fails, too_large, lambda tx: tx["unnamed"], sell)
    assert found == [ZeroDivisionError, 2, ZeroDivisionError, ValueError, KeyError, 1]
    assert not queue.data.ask("EXISTS", "orders")


def test_write_refused_by_the_server_does_not_affect_other_callers(queue):
    def refused(tx):
        tx["stock"] = 0
        tx["list"] = "a string"

    def unreadable(tx):
        raise AssertionError("this update must not run")

    unreadable.keys = ("list",)
    queue.data.ask("SET", "stock", 3)
    queue.data.ask("RPUSH", "list", 1)
    assert batch_outcomes(queue, sell, refused, sell) == [2, TransactionError, 1]
    assert batch_outcomes(queue, sell, unreadable, sell) == [0, TransactionError, SoldOut]


def test_batch_is_rerun_after_a_concurrent_restock(queue):
    restocks = [10]

    def sell_during_a_restock(tx):
        if restocks:
            queue.data.ask("INCRBY", "stock", restocks.pop())
        return sell(tx)

    queue.data.ask("SET", "stock", 2)
    assert batch_outcomes(queue, sell, sell_during_a_restock, sell, sell) == [11, 10, 9, 8]


def test_update_raises_a_conflict_if_a_key_changes_on_every_run(queue):
    def always_conflicts(tx):
        queue.data.ask("INCR", "stock")
        tx["stock"] = int(tx["stock"] or 0) - 1000

    assert batch_outcomes(queue, always_conflicts, sell) == [TransactionConflict, MAX_RUNS - 1]


def test_batched_functions_see_earlier_set_and_hash_writes(queue):
    stock, runs = Field("article", "stock"), {}

    def buyer(name):
        def buy(tx):
            if tx[Member("buyers", name)]:
                raise LookupError
            tx[Member("buyers", name)] = True
            tx.run("HINCRBY", "article", "stock", -1)
            tx.run("RPUSH", "orders", name)
            runs[name] = tx
            return tx[stock]

        buy.keys = (stock, Member("buyers", name))
        return buy

    queue.data.ask("HSET", "article", "stock", 5)
    assert batch_outcomes(queue, *map(buyer, "abac")) == [b"4", b"3", LookupError, b"2"]
    assert {name: tx.results for name, tx in runs.items()} == {"a": [4, 1], "b": [3, 2], "c": [2, 3]}


def test_batch_ends_after_a_write_whose_result_cannot_be_computed_locally(queue):
    queue.data.ask("SET", "stock", 1)
    assert batch_outcomes(queue, lambda tx: tx.run("APPEND", "stock", 0), sell, sell) == [None, 9, 8]


def test_only_the_holder_gets_lock_lost_and_the_other_updates_succeed(queue):
    def loses(tx):
        queue.data.ask("DEL", NAME)
        return sell(tx)

    queue.data.ask("SET", "stock", 2)
    assert batch_outcomes(queue, loses, sell, sell) == [LockLost, 1, 0]


def test_function_never_runs_after_its_blocking_timeout(queue):
    queue.data.ask("SET", "stock", 2)
    with queue.first(), pytest.raises(LockTimeout):
        queue.update(sell, "stock", blocking_timeout=0.01, waits=False).result()
    assert batch_outcomes(queue, sell) == [1]


def test_batch_is_written_once_if_its_reply_is_lost(data):
    with FaultProxy(data.server) as proxy:
        data.url = proxy.url
        queue = TransactionQueue(data)
        data.ask("SET", "stock", 4)
        assert batch_outcomes(queue, sell) == [3]  # loads the script

        def last(tx):
            proxy.drop_reply("EVALSHA", "reset")
            return sell(tx)

        assert batch_outcomes(queue, sell, last) == [2, 1]
        assert (proxy.replies_lost, data.ask("GET", "stock")) == (1, b"1")
        queue.close()


def test_update_rejects_coroutines_generators_and_non_callables(data):
    async def waits(tx):
        pass

    def generates(tx):
        yield

    for function in (waits, generates, functools.partial(waits), "stock"):
        with pytest.raises(TypeError, match=r"update\(\) takes a"):
            data.lock().update(function, "stock")
    queue = TransactionQueue(data)
    assert batch_outcomes(queue, lambda tx: waits(tx)) == [TypeError]
    queue.close()


def test_batches_are_bounded_and_each_function_has_its_callers_context(engine_kind, valkey):
    customer, count = contextvars.ContextVar("customer"), 2 * MAX_BATCH + 1

    async def buy(number):
        customer.set(number)
        lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind)
        return await lock.update(lambda tx: (sell(tx), customer.get()), "stock")

    async def main():
        return await asyncio.gather(*map(buy, range(count)))

    raw(valkey, "SET", "stock", count)
    raw(valkey, "CONFIG", "RESETSTAT")
    found = asyncio.run(main())
    assert sorted(left for left, _ in found) == list(range(count))
    assert [number for _, number in found] == list(range(count))
    assert 3 <= command_calls(valkey, "DEL") <= 4


def test_threads_with_a_new_lock_object_per_sale_sell_exactly_the_stock(engine_kind, valkey):
    def work():
        return [redbolt.Lock(valkey.url, NAME, engine=engine_kind).update(sell, "stock") for _ in range(25)]

    raw(valkey, "SET", "stock", 400)
    sold = [left for thread in [InBackground(work) for _ in range(16)] for left in thread.result(30)]
    assert sorted(sold) == list(range(400))
    wait_until_lock_free(valkey)


@pytest.mark.parametrize("form", ["update", "with"])
@pytest.mark.every_case
@pytest.mark.heavy
def test_was_written_is_accurate_for_cancelled_callers(engine_kind, valkey, form):
    """Two of five tasks are cancelled, after a varying number of event loop iterations."""

    async def order(name, last):
        def book(tx):
            last[name] = tx
            tx.run("RPUSH", "orders", name)

        lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind)
        if form == "update":
            await lock.update(book)
        else:
            async with lock.transaction() as tx:
                book(tx)

    async def main():
        written = []
        for iterations in range(12):
            last = {}
            names = [b"%d.%d" % (iterations, number) for number in range(5)]
            tasks = [asyncio.create_task(order(name, last)) for name in names]
            while iterations % 2 and not last:  # until the first commit is under way
                await asyncio.sleep(0)
            for _ in range(iterations // 2):
                await asyncio.sleep(0)
            tasks[0].cancel()
            tasks[2].cancel()
            await asyncio.wait(tasks)
            for name, task in zip(names, tasks, strict=True):
                was_written = name in last and await last[name].was_written()
                assert task.cancelled() or (task.result() is None and was_written)
                written += [name] * was_written
        return written

    assert sorted(asyncio.run(main())) == sorted(raw(valkey, "LRANGE", "orders", 0, -1))
    wait_until_lock_free(valkey)
