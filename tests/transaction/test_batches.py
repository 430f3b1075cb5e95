"""A batch of ``update`` is invisible: each caller gets what it would get alone."""

import asyncio
import ctypes
import threading
from random import Random

import pytest

import redbolt
import redbolt.asyncio
from redbolt import Field, LockLost, Member, TransactionError
from redbolt._transaction.batch import Run
from tests.support.clients import eventually, raw
from tests.support.deployments import command_calls
from tests.support.transactions import NAME, GuardedData, SoldOut, TransactionQueue, batch_outcomes, sell


def with_(function, **attributes):
    """Another function that does the same, with the attributes that `batch_outcomes` reads."""

    def same(tx):
        return function(tx)

    vars(same).update(attributes)
    return same


def together(valkey, engine_kind, *functions):
    """The results of tasks that call ``update`` at once."""

    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, NAME, engine=engine_kind, node_timeout=5)
        return await asyncio.gather(*[lock.update(one, *getattr(one, "keys", ())) for one in functions])

    return asyncio.run(main())


def test_the_limit_of_replies_is_that_of_each_caller(valkey, engine_kind):
    jobs = [b"%02d" % number * 50_000 for number in range(20)]
    raw(valkey, "RPUSH", "jobs", *jobs)
    _, *runs = together(valkey, engine_kind, lambda tx: None, *[lambda tx: tx.run("LPOP", "jobs") or tx] * 20)
    assert sorted(tx.results[0] for tx in runs) == jobs


def test_the_limit_of_reads_includes_what_the_batch_has_written(queue):
    queue.data.ask("SET", "stored", "x" * 150_000)
    reads_both = with_(lambda tx: None, keys=["stored", "new"])
    assert batch_outcomes(queue, lambda tx: tx.set("new", "x" * 150_000), reads_both) == [None, ValueError]


@pytest.mark.parametrize("size", [2_000, 50_000, 150_000])
@pytest.mark.parametrize("commands", [0, 2], ids=["plain", "every other has a command"])
def test_little_is_read_in_vain(valkey, engine_kind, size, commands):
    def reverse(number):
        def function(tx):
            tx[f"text {number}"] = tx[f"text {number}"][::-1]
            if commands and number % commands:
                tx.run("INCR", "changes")

        raw(valkey, "SET", f"text {number}", "a" + "b" * size)
        return with_(function, keys=[f"text {number}"])

    functions = [reverse(number) for number in range(60)]
    raw(valkey, "CONFIG", "RESETSTAT")
    together(valkey, engine_kind, *functions)
    assert raw(valkey, "INFO", "stats")["total_net_output_bytes"] < 4 * 60 * (size + 100)
    assert {raw(valkey, "GETRANGE", f"text {number}", -1, -1) for number in range(60)} == {b"a"}


def test_callers_with_keys_of_their_own_are_batched(valkey, engine_kind):
    def buyer(name):
        def buy(tx):
            tx[Member("buyers", name)] = not tx[Member("buyers", name)]

        return with_(buy, keys=[Member("buyers", name)])

    raw(valkey, "CONFIG", "RESETSTAT")
    together(valkey, engine_kind, *map(buyer, range(100)))
    assert raw(valkey, "SCARD", "buyers") == 100
    assert command_calls(valkey, "EVALSHA") < 15


def test_errors_of_the_server_cost_each_function_two_runs_at_most(queue):
    def refused(tx):
        runs.append(tx)
        tx["list"] = "a string"

    runs = []
    queue.data.ask("RPUSH", "list", 1)
    assert batch_outcomes(queue, *[refused] * 8) == [TransactionError] * 8
    assert len(runs) <= 16


KEYS = ("a", "b", Field("a", "f"), Field("b", "f"), Field("b", "g"), Member("a", "m"))


def random_function(rng):
    """It reads some keys and writes some, as any type."""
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

    return with_(function, keys=named)


@pytest.mark.parametrize("lock_type", ["Lock"])
@pytest.mark.parametrize("api", ["tasks"])
@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 100), marks=pytest.mark.slow)], ids=len)
def test_a_batch_equals_its_functions_one_by_one(queue, seeds):
    def play(groups):
        queue.data.ask("DEL", "a", "b")
        found = [result for group in groups for result in batch_outcomes(queue, *group)]
        return found, [queue.data.ask("TYPE", key) for key in "ab"], queue.data.ask("MGET", "a", "b")

    for seed in seeds:
        rng = Random(seed)
        functions = [random_function(rng) for _ in range(6)]
        assert play([functions]) == play([[one] for one in functions]), seed


def test_a_key_that_a_caller_has_only_read_is_not_checked_for_it(queue):
    def restock(tx):
        runs.append(queue.data.ask("INCR", "stock"))
        tx["stock"] = 7

    runs = []
    assert batch_outcomes(queue, sell, restock, sell) == [SoldOut, None, 6]
    assert runs == [1]


def test_a_function_runs_where_its_caller_would_run_it(data):
    """Tasks of one loop are a batch, and so are threads."""

    def in_loop(tx):
        return asyncio._get_running_loop() is not None

    queues = {
        api: TransactionQueue(GuardedData(api, data.engine_kind, data.server, data.lock_type))
        for api in ("threads", "tasks")
    }
    order = ["threads", "tasks", "tasks", "threads", "threads", "tasks"]
    with queues["threads"].first():
        pending = [queues[api].update(in_loop) for api in order]
    assert [one.result() for one in pending] == [api == "tasks" for api in order]
    queues["tasks"].close()


def overrun(queue, clock):
    """A function that takes longer than a fixed lease of 30 seconds, the first time."""

    def slow(tx):
        if not runs:
            runs.append(clock(31))
            queue.data.ask("DEL", NAME)
        return sell(tx)

    runs = []
    return slow


def test_the_function_of_another_caller_does_not_cost_the_holder_its_lease(queue, clock):
    queue.data.ask("SET", "stock", 2)
    holder, slow = with_(sell, lock={"timeout": 30}), with_(overrun(queue, clock), lock={"timeout": 30})
    assert sorted(batch_outcomes(queue, holder, slow)) == [0, 1]


def test_nor_does_one_that_turns_out_to_need_a_commit_of_its_own(queue, clock):
    queue.data.ask("SET", "stock", 2)
    slow = overrun(queue, clock)
    logs = with_(lambda tx: tx.run("INCR", "sales") or slow(tx), lock={"timeout": 30})
    assert sorted(batch_outcomes(queue, with_(sell, lock={"timeout": 30}), logs)) == [0, 1]


def test_a_function_has_the_lease_of_its_own_lock(queue, clock):
    queue.data.ask("SET", "stock", 2)
    holder, slow = with_(sell, lock={"timeout": 300}), with_(overrun(queue, clock), lock={"timeout": 30})
    assert batch_outcomes(queue, holder, slow) == [1, LockLost]


class TimeLimit(Exception):
    pass


def throw(kind):
    """Do what the watchdog of a worker does when a thread has run out of time."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(kind))
    for _ in range(10**6):
        pass


@pytest.mark.parametrize("api", ["threads"])
@pytest.mark.parametrize("kind", [TimeLimit, ValueError])
def test_an_exception_that_is_thrown_into_the_holder_stays_there(queue, kind):
    def struck(tx):
        if kinds:
            throw(kinds.pop())
        return sell(tx)

    kinds = [kind]
    queue.data.ask("SET", "stock", 2)
    assert batch_outcomes(queue, sell, sell, struck) == [kind, 1, 0]


@pytest.mark.parametrize("api", ["threads"])
def test_it_stays_there_if_the_function_fails_as_well(queue):
    def fails(tx):
        runs.append(tx)
        if len(runs) == 2:
            throw(TimeLimit)
        return next(iter(()))

    runs = []
    assert batch_outcomes(queue, lambda tx: None, fails) == [TimeLimit, StopIteration]


def test_the_exception_of_a_function_reaches_its_caller(queue):
    def only_once(tx):
        if errors:
            raise errors.pop()

    errors = [TimeLimit]
    assert batch_outcomes(queue, lambda tx: 1, only_once, lambda tx: int(None)) == [1, TimeLimit, TypeError]


def test_so_does_an_error_that_would_not_come_again(queue):
    divisors = iter([0, 1, 1])  # as from a clock, or from random numbers
    assert batch_outcomes(queue, lambda tx: 1, lambda tx: 2 // next(divisors)) == [1, ZeroDivisionError]


@pytest.mark.parametrize("api", ["threads"])
def test_a_caller_that_has_left_before_its_function_began_is_not_written(queue, monkeypatch):
    def execute_late(run, data):
        if run._update.function is late:
            waiter = waiters[-1]
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(leaving.ident), ctypes.py_object(TimeLimit)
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
    with pytest.raises(TimeLimit):
        leaving.result()
    assert queue.data.ask("MGET", "first", "late") == [b"1", None]


def test_a_caller_with_a_fence_runs_alone(valkey, engine_kind):
    queue = TransactionQueue(GuardedData("threads", engine_kind, valkey))
    function = with_(lambda tx: threading.get_ident(), lock={"fence": True})
    with queue.first():
        pending = [queue.update(function) for _ in range(3)]
    assert [one.result() for one in pending] == [one.ident for one in pending]
