"""Batching of ``update`` is transparent: each caller gets the result that it would get alone."""

import asyncio
import ctypes
import threading
from random import Random

import pytest

import redbolt
import redbolt.asyncio
from redbolt import Field, LockLost, Member, TransactionError
from redbolt._locks.redis.transaction.batch import Run
from tests.support.clients import eventually, raw
from tests.support.deployments import command_calls
from tests.support.transactions import NAME, GuardedData, SoldOut, TransactionQueue, batch_outcomes, sell


def with_attributes(function, **attributes):
    """Return a wrapper of the function that has the attributes which `batch_outcomes` reads."""

    def wrapper(tx):
        return function(tx)

    vars(wrapper).update(attributes)
    return wrapper


def update_concurrently(valkey, engine_kind, *functions):
    """Call ``update`` with each function in concurrent tasks, and return the results."""

    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind, node_timeout=5)
        return await asyncio.gather(
            *[lock.update(function, *getattr(function, "keys", ())) for function in functions]
        )

    return asyncio.run(main())


def test_reply_size_limit_applies_per_caller(valkey, engine_kind):
    jobs = [b"%02d" % number * 50_000 for number in range(20)]
    raw(valkey, "RPUSH", "jobs", *jobs)
    _, *runs = update_concurrently(
        valkey, engine_kind, lambda tx: None, *[lambda tx: tx.run("LPOP", "jobs") or tx] * 20
    )
    assert sorted(tx.results[0] for tx in runs) == jobs


def test_read_size_limit_includes_values_written_earlier_in_the_batch(queue):
    queue.data.ask("SET", "stored", "x" * 150_000)
    reads_both = with_attributes(lambda tx: None, keys=["stored", "new"])
    assert batch_outcomes(queue, lambda tx: tx.set("new", "x" * 150_000), reads_both) == [None, ValueError]


@pytest.mark.parametrize("size", [2_000, 50_000, 150_000])
@pytest.mark.parametrize("commands", [0, 2], ids=["plain", "every other has a command"])
@pytest.mark.heavy
def test_batching_does_not_read_large_values_many_times(valkey, engine_kind, size, commands):
    def reverse(number):
        def function(tx):
            tx[f"text {number}"] = tx[f"text {number}"][::-1]
            if commands and number % commands:
                tx.run("INCR", "changes")

        raw(valkey, "SET", f"text {number}", "a" + "b" * size)
        return with_attributes(function, keys=[f"text {number}"])

    functions = [reverse(number) for number in range(60)]
    raw(valkey, "CONFIG", "RESETSTAT")
    update_concurrently(valkey, engine_kind, *functions)
    assert raw(valkey, "INFO", "stats")["total_net_output_bytes"] < 4 * 60 * (size + 100)
    assert {raw(valkey, "GETRANGE", f"text {number}", -1, -1) for number in range(60)} == {b"a"}


def test_callers_with_keys_of_their_own_are_batched(valkey, engine_kind):
    def buyer(name):
        def buy(tx):
            tx[Member("buyers", name)] = not tx[Member("buyers", name)]

        return with_attributes(buy, keys=[Member("buyers", name)])

    raw(valkey, "CONFIG", "RESETSTAT")
    update_concurrently(valkey, engine_kind, *map(buyer, range(100)))
    assert raw(valkey, "SCARD", "buyers") == 100
    assert command_calls(valkey, "EVALSHA") < 15


def test_server_error_in_a_batch_runs_each_function_at_most_twice(queue):
    def refused(tx):
        runs.append(tx)
        tx["list"] = "a string"

    runs = []
    queue.data.ask("RPUSH", "list", 1)
    assert batch_outcomes(queue, *[refused] * 8) == [TransactionError] * 8
    assert len(runs) <= 16


KEYS = ("a", "b", Field("a", "f"), Field("b", "f"), Field("b", "g"), Member("a", "m"))


def random_function(rng):
    """Return a function that reads and writes random keys of any type."""
    named, written = rng.sample(KEYS, rng.randint(0, 1)), rng.choices(KEYS, k=rng.randint(0, 2))
    actions = [(key, rng.random() < 0.3, rng.randint(1, 9)) for key in written]

    def function(tx):
        seen = [tx[key] for key in named]
        for key, deletes, value in actions:
            if deletes:
                del tx[key]
            else:
                tx[key] = True if isinstance(key, Member) else value
        return seen

    return with_attributes(function, keys=named)


@pytest.mark.parametrize("lock_type", ["Lock"])
@pytest.mark.parametrize("api", ["tasks"])
@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 100), marks=pytest.mark.slow)], ids=len)
@pytest.mark.heavy
def test_batch_gives_the_same_results_as_sequential_updates(queue, seeds):
    def run_batches(groups):
        queue.data.ask("DEL", "a", "b")
        found = [result for group in groups for result in batch_outcomes(queue, *group)]
        return found, [queue.data.ask("TYPE", key) for key in "ab"], queue.data.ask("MGET", "a", "b")

    for seed in seeds:
        rng = Random(seed)
        functions = [random_function(rng) for _ in range(6)]
        assert run_batches([functions]) == run_batches([[function] for function in functions]), seed


def test_key_that_a_caller_only_reads_causes_no_conflict(queue):
    def restock(tx):
        runs.append(queue.data.ask("INCR", "stock"))
        tx["stock"] = 7

    runs = []
    assert batch_outcomes(queue, sell, restock, sell) == [SoldOut, None, 6]
    assert runs == [1]


def test_functions_of_threads_and_coroutines_are_batched_separately(data):
    """A task's update runs in an event loop and a thread's update does not, even if they share a queue."""

    def in_loop(tx):
        return asyncio._get_running_loop() is not None

    queues = {
        api: TransactionQueue(GuardedData(api, data.engine_kind, data.server, data.lock_type))
        for api in ("threads", "tasks")
    }
    order = ["threads", "tasks", "tasks", "threads", "threads", "tasks"]
    with queues["threads"].first():
        pending = [queues[api].update(in_loop) for api in order]
    assert [caller.result() for caller in pending] == [api == "tasks" for api in order]
    queues["tasks"].close()


def make_slow_function(queue, clock):
    """Return a function whose first run takes longer than a fixed lease of 30 seconds."""

    def slow(tx):
        if not runs:
            runs.append(clock(31))
            queue.data.ask("DEL", NAME)
        return sell(tx)

    runs = []
    return slow


def test_slow_function_of_another_caller_does_not_fail_the_holder(queue, clock):
    queue.data.ask("SET", "stock", 2)
    holder, slow = (
        with_attributes(sell, lock={"timeout": 30}),
        with_attributes(make_slow_function(queue, clock), lock={"timeout": 30}),
    )
    assert sorted(batch_outcomes(queue, holder, slow)) == [0, 1]


def test_slow_function_that_needs_its_own_commit_does_not_fail_the_holder(queue, clock):
    queue.data.ask("SET", "stock", 2)
    slow = make_slow_function(queue, clock)
    logs = with_attributes(lambda tx: tx.run("INCR", "sales") or slow(tx), lock={"timeout": 30})
    assert sorted(batch_outcomes(queue, with_attributes(sell, lock={"timeout": 30}), logs)) == [0, 1]


def test_function_is_limited_by_the_ttl_of_its_own_lock(queue, clock):
    queue.data.ask("SET", "stock", 2)
    holder, slow = (
        with_attributes(sell, lock={"timeout": 300}),
        with_attributes(make_slow_function(queue, clock), lock={"timeout": 30}),
    )
    assert batch_outcomes(queue, holder, slow) == [1, LockLost]


class WorkerTimeout(Exception):
    pass


def raise_async(kind):
    """Raise an asynchronous exception in this thread, as a task queue does when a job times out."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(kind))
    for _ in range(10**6):
        pass


@pytest.mark.parametrize("api", ["threads"])
@pytest.mark.parametrize("kind", [WorkerTimeout, ValueError])
def test_async_exception_in_the_holder_is_not_passed_to_another_caller(queue, kind):
    def interrupted_sell(tx):
        if kinds:
            raise_async(kinds.pop())
        return sell(tx)

    kinds = [kind]
    queue.data.ask("SET", "stock", 2)
    assert batch_outcomes(queue, sell, sell, interrupted_sell) == [kind, 1, 0]


@pytest.mark.parametrize("api", ["threads"])
def test_async_exception_stays_with_the_holder_if_the_function_also_fails(queue):
    def fails(tx):
        runs.append(tx)
        if len(runs) == 2:
            raise_async(WorkerTimeout)
        return next(iter(()))

    runs = []
    assert batch_outcomes(queue, lambda tx: None, fails) == [WorkerTimeout, StopIteration]


def test_the_exception_of_a_function_reaches_its_caller(queue):
    def only_once(tx):
        if errors:
            raise errors.pop()

    errors = [WorkerTimeout]
    assert batch_outcomes(queue, lambda tx: 1, only_once, lambda tx: int(None)) == [
        1,
        WorkerTimeout,
        TypeError,
    ]


def test_nondeterministic_error_of_a_function_reaches_its_caller(queue):
    divisors = iter([0, 1, 1])  # simulates a clock or random numbers
    assert batch_outcomes(queue, lambda tx: 1, lambda tx: 2 // next(divisors)) == [1, ZeroDivisionError]


@pytest.mark.parametrize("api", ["threads"])
def test_update_is_not_written_if_its_caller_left_before_the_function_ran(queue, monkeypatch):
    def execute_late(run, data):
        if run._update.function is late:
            waiter = waiters[-1]
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(leaving.ident), ctypes.py_object(WorkerTimeout)
            )
            waiter.wake()
            eventually(lambda: not leaving.is_alive())
        execute(run, data)

    def late(tx):
        tx["late"] = 1

    execute = Run._execute
    monkeypatch.setattr(Run, "_execute", execute_late)
    with queue.first():
        holder, leaving = queue.update(lambda tx: tx.set("first", 1)), queue.update(late)
        waiters = list(queue.data.lock()._wait_queue.waiters)
    holder.result()
    with pytest.raises(WorkerTimeout):
        leaving.result()
    assert queue.data.ask("MGET", "first", "late") == [b"1", None]


def test_update_with_a_fence_is_not_batched(valkey, engine_kind):
    queue = TransactionQueue(GuardedData("threads", engine_kind, valkey))
    function = with_attributes(lambda tx: threading.get_ident(), lock={"fence": True})
    with queue.first():
        pending = [queue.update(function) for _ in range(3)]
    assert [caller.result() for caller in pending] == [caller.ident for caller in pending]
