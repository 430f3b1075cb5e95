"""``python -m bench usage``: measures typical application code, with a new lock object and name per call."""

from __future__ import annotations

import gc
import json
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import islice
from time import perf_counter
from typing import Any

import redbolt
import redbolt.asyncio
from bench.baselines.baseline import Baseline
from bench.cycles.scenarios import Result, Setup, at_most
from bench.harness.runner import Row, Slice, ratios, summary
from bench.peers import ThreadedRow
from bench.usage.callers import CALL_COUNTER, Call, Caller, TaskCallers, ThreadCallers
from bench.usage.table import RowSpec, Table
from redbolt.compat import redis_py as compat

__all__ = ["LockCreation", "LockPatterns", "NewRedLockPerCall", "UncontendedThreads", "plotted", "tables"]

LEASE = 30
"""The lease in seconds for redis-py's lock and its replacements, which otherwise never expire."""
THREAD_COUNTS = (8, 64, 256)
ITEM_COUNT = 1000
REDIS_PY = "redis-py: with client.lock(name)"
PLAIN, ASYNC_PLAIN = "with Lock(client, name)", "async with Lock(client, name)"
OUTER, NESTED = "kept ReentrantLock, outer block", "kept ReentrantLock, nested block"
MAX_NESTED_RATIO = 1.8
"""The highest allowed time of a nested block, as a multiple of an outer one, to guard today's 1.6 to 1.7.

Both take two round trips, but only the outer block is compiled.
"""
MAX_RATIO_TO_PLAIN = {
    "acquire() and release()": 1.15,
    "acquire(blocking=False) and release()": 1.15,
    "acquire(blocking_timeout=3) and release()": 1.15,
    "with Lock(client, name, max_hold=600)": 1.25,
    "with Lock(client, name, on_lost=print)": 1.25,
    "with, and a look at lost": 1.25,
    "with, beside a kept object of that name": 1.25,
    "with Lock(client, name, fence=True)": 2,
    "with MultiLock(a, b, c)": 3,
    "sale in a transaction": 2.3,
    "sale by update": 2.6,
    "async acquire() and release()": 1.15,
}
"""The highest allowed time for each row, as a multiple of a plain ``with`` or ``async with`` block."""
NOTE = f"""\
Rows that show code make a new lock with a new name each time, with default options and garbage collection on.
redis-py's lock and its replacements get timeout={LEASE}. Sales rotate over {ITEM_COUNT:,} items. Each row is
compared with the redis-py row above it."""

LockFactory = Callable[[str], Any]


def with_block(prefix: str, make: LockFactory) -> Call:
    """Return a function that runs an empty ``with`` block on a new lock with a unique name."""

    def call(number: int) -> None:
        with make(f"{prefix}:{number}"):
            pass

    return call


def acquire_and_release(prefix: str, make: LockFactory, **arguments: Any) -> Call:
    """Return a function that tries to acquire a new lock with a unique name, and releases it on success."""

    def call(number: int) -> None:
        lock = make(f"{prefix}:{number}")
        if lock.acquire(**arguments):
            lock.release()

    return call


def cycle(lock: Any) -> Call:
    """Return a function that acquires and releases the same lock object on each call."""

    def call(number: int) -> None:
        lock.acquire()
        lock.release()

    return call


def redbolt_row(name: str, make: Callable[[str], Row], target: float = 0.0, peer: str = REDIS_PY) -> RowSpec:
    """Return the definition of a redbolt row that uses the default engine."""
    return RowSpec(name, make, peer, target, redbolt.engine().name)


class LockPatterns(Table):
    """Measures every way to acquire an uncontended lock on one server."""

    note = NOTE

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "a new lock each time")

    def row_specs(self) -> Iterator[RowSpec]:
        url, client, block_row = self.url, self.client(), self._block_row
        by_client = partial(redbolt.Lock, client)
        yield RowSpec(Baseline.name, lambda name: Baseline([url], self.setup.key()))
        yield RowSpec(REDIS_PY, block_row(lambda name: client.lock(name, timeout=LEASE)))
        yield redbolt_row(PLAIN, block_row(by_client), 4)
        yield redbolt_row("with Lock(url, name)", block_row(partial(redbolt.Lock, url)), 4)
        yield redbolt_row("with servers.lock(name), by connect()", block_row(redbolt.connect(url).lock), 4)
        decorated = redbolt.locked(client, self.prefix + ":{number}")(lambda number: None)
        yield redbolt_row("@locked(client, name)", partial(Caller, call=decorated), 3.5)
        as_lock_class = partial(client.lock, timeout=LEASE, lock_class=redbolt.Lock)
        yield redbolt_row("with client.lock(name, lock_class=Lock)", block_row(as_lock_class))
        yield redbolt_row(
            "with compat Lock(client, name)", block_row(partial(compat.Lock, client, timeout=LEASE)), 3.5
        )
        yield redbolt_row(
            "with Lock(client, name), Prometheus on", partial(self._prometheus_row, by_client), 2.5
        )
        pure = block_row(partial(by_client, engine="pure"))
        yield RowSpec("with Lock(client, name), pure engine", pure, REDIS_PY, 1.5, "pure")
        reused = cycle(by_client(self.setup.key(), timeout=LEASE))
        yield redbolt_row("kept Lock, fixed lease, acquire and release", partial(Caller, call=reused))
        yield from self._option_rows(client)
        yield from self._lock_type_rows(client)
        yield from self._reentry_rows(client)
        yield from self._multi_lock_rows(client)
        yield from self._refusal_rows(client)
        yield from self._sale_rows(client)
        yield from self._asyncio_rows()
        yield from self._idempotent_rows(client)

    def _block_row(self, make: LockFactory) -> Callable[[str], Caller]:
        return partial(Caller, call=with_block(self.prefix, make))

    def _prometheus_row(self, make: LockFactory, name: str) -> Row:
        from prometheus_client import CollectorRegistry

        from redbolt.prometheus import export

        @contextmanager
        def metrics() -> Iterator[None]:
            end = export(CollectorRegistry())
            try:
                yield
            finally:
                end()

        row = self._block_row(make)(name)
        row.slice_context = metrics
        return row

    def _option_rows(self, client: Any) -> Iterator[RowSpec]:
        prefix, lock = self.prefix, partial(redbolt.Lock, client)
        styles: dict[str, dict[str, Any]] = {
            "": {},
            "blocking=False": {"blocking": False},
            "blocking_timeout=3": {"blocking_timeout": 3},
        }
        for text, arguments in styles.items():
            yield redbolt_row(
                f"acquire({text}) and release()",
                partial(Caller, call=acquire_and_release(prefix, lock, **arguments)),
            )
        options: dict[str, dict[str, Any]] = {
            "max_hold=600": {"max_hold": 600},
            "on_lost=print": {"on_lost": print},
            "fence=True": {"fence": True},
        }
        for text, option in options.items():
            yield redbolt_row(f"with Lock(client, name, {text})", self._block_row(partial(lock, **option)))

        def check_lost(number: int) -> None:
            with redbolt.Lock(client, f"{prefix}:{number}") as held:
                held.lost.is_set()

        def with_live_duplicate(name: str) -> Row:
            reused = lock(self.setup.key())
            cycle(reused)(0)
            return self._block_row(lambda _: lock(reused.name))(name)

        yield redbolt_row("with, and a look at lost", partial(Caller, call=check_lost))
        yield redbolt_row("with, beside a kept object of that name", with_live_duplicate)

    def _refusal_rows(self, client: Any) -> Iterator[RowSpec]:
        taken, peer = f"{self.prefix}:taken", "redis-py: a refused attempt"

        def refused(make: LockFactory, name: str) -> Row:
            client.set(taken, "another holder", ex=3600)
            return Caller(name, acquire_and_release(self.prefix, lambda _: make(taken), blocking=False))

        yield RowSpec(peer, partial(refused, partial(client.lock, timeout=LEASE)))
        yield redbolt_row("a refused attempt", partial(refused, partial(redbolt.Lock, client)), 2, peer)

    def _lock_type_rows(self, client: Any) -> Iterator[RowSpec]:
        yield redbolt_row(
            "with ReentrantLock(client, name)", self._block_row(partial(redbolt.ReentrantLock, client)), 2.3
        )
        types: dict[str, LockFactory] = {
            "FairLock(client, name)": partial(redbolt.FairLock, client),
            "FencedLock(client, name)": partial(redbolt.FencedLock, client),
            "ReadWriteLock(client, name).read": lambda name: redbolt.ReadWriteLock(client, name).read,
            "ReadWriteLock(client, name).write": lambda name: redbolt.ReadWriteLock(client, name).write,
            "Semaphore(client, name, 10)": lambda name: redbolt.Semaphore(client, name, 10),
        }
        for text, make in types.items():
            yield redbolt_row(f"with {text}", self._block_row(make))

    def _reentry_rows(self, client: Any) -> Iterator[RowSpec]:
        def row(name: str, is_nested: bool) -> Row:
            lock = redbolt.ReentrantLock(client, self.setup.key())

            def call(number: int) -> None:
                with lock:
                    pass

            caller = Caller(name, call)
            if is_nested:
                caller.slice_context = lambda: lock
            return caller

        yield redbolt_row(OUTER, partial(row, is_nested=False))
        yield redbolt_row(NESTED, partial(row, is_nested=True), peer=OUTER)

    def _multi_lock_rows(self, client: Any) -> Iterator[RowSpec]:
        prefix = self.prefix
        lock = partial(redbolt.Lock, client)

        def nested(make: LockFactory, number: int) -> None:
            name = f"{prefix}:{number}"
            with make(name + "a"), make(name + "b"), make(name + "c"):
                pass

        def multi_lock(name: str) -> redbolt.MultiLock:
            return redbolt.MultiLock([lock(name + part) for part in "abc"])

        peer = "redis-py: three nested locks"
        yield RowSpec(peer, partial(Caller, call=partial(nested, partial(client.lock, timeout=LEASE))))
        yield redbolt_row("three nested Locks", partial(Caller, call=partial(nested, lock)), peer=peer)
        yield redbolt_row("with MultiLock(a, b, c)", self._block_row(multi_lock), peer=peer)

    def _sale_rows(self, client: Any) -> Iterator[RowSpec]:
        prefix = self.prefix

        def by_redis_py(number: int) -> None:
            stock = f"{prefix}:stock:{number % ITEM_COUNT}"
            with client.lock(f"{stock}:lock", timeout=LEASE):
                client.set(stock, int(client.get(stock) or 0) - 1)

        def by_transaction(number: int) -> None:
            stock = f"{prefix}:stock:{number % ITEM_COUNT}"
            with redbolt.Lock(client, f"{stock}:lock").transaction(stock) as tx:
                tx[stock] = int(tx[stock] or 0) - 1

        def by_update(number: int) -> None:
            stock = f"{prefix}:stock:{number % ITEM_COUNT}"
            redbolt.Lock(client, f"{stock}:lock").update(
                lambda tx: tx.set(stock, int(tx[stock] or 0) - 1), stock
            )

        peer = "redis-py: sale under its lock"
        yield RowSpec(peer, partial(Caller, call=by_redis_py))
        yield redbolt_row("sale in a transaction", partial(Caller, call=by_transaction), 3.5, peer)
        yield redbolt_row("sale by update", partial(Caller, call=by_update), peer=peer)

    def _asyncio_rows(self) -> Iterator[RowSpec]:
        client, prefix, lock = self.async_client(), self.prefix, redbolt.asyncio.Lock

        def block_row(make: LockFactory) -> Callable[[str], Row]:
            async def call(number: int) -> None:
                async with make(f"{prefix}:{number}"):
                    pass

            return lambda name: TaskCallers(name, call, 1, self.loop)

        async def by_calls(number: int) -> None:
            new_lock = lock(client, f"{prefix}:{number}")
            await new_lock.acquire()
            await new_lock.release()

        peer = "redis-py: async with client.lock(name)"
        yield RowSpec(peer, block_row(partial(client.lock, timeout=LEASE)))
        yield redbolt_row(ASYNC_PLAIN, block_row(partial(lock, client)), 3.5, peer)
        yield redbolt_row("async with Lock(url, name)", block_row(partial(lock, self.url)), 3.5, peer)
        yield redbolt_row(
            "async acquire() and release()", lambda name: TaskCallers(name, by_calls, 1, self.loop), peer=peer
        )

    def _idempotent_rows(self, client: Any) -> Iterator[RowSpec]:
        key, result = f"{self.prefix}:result", {"charge": "ch_17", "cents": 4200}
        decorator = partial(redbolt.idempotent, name=self.prefix + ":pay:{request_id}")
        async_client = self.async_client()

        def pay(request_id: int) -> object:
            return result

        async def pay_async(request_id: int) -> object:
            return result

        def call_row(function: Any, argument: object, name: str, is_async: bool = False) -> Row:
            def call(number: int) -> Any:
                return function(argument)

            client.set(key, json.dumps(result))
            return TaskCallers(name, call, 1, self.loop) if is_async else Caller(name, call)

        peer = "redis-py: client.get(key)"
        yield RowSpec(peer, partial(call_row, client.get, key))
        yield redbolt_row("@idempotent, repeated call", partial(call_row, decorator(client)(pay), 1), 1, peer)
        checked = decorator(client, fingerprint=True)(pay)
        yield redbolt_row(
            "@idempotent with fingerprint, repeated call", partial(call_row, checked, 2), 1, peer
        )
        pure = partial(call_row, decorator(client, engine="pure")(pay), 3)
        yield RowSpec("@idempotent, repeated call, pure engine", pure, peer, 1, "pure")
        peer, async_call_row = "redis-py: await client.get(key)", partial(call_row, is_async=True)
        yield RowSpec(peer, partial(async_call_row, async_client.get, key))
        repeated = partial(
            async_call_row, decorator(async_client, name=self.prefix + ":{request_id}")(pay_async), 4
        )
        yield redbolt_row("async @idempotent, repeated call", repeated, 1, peer)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row = super().evaluate(name, slices)
        plain = slices.get(ASYNC_PLAIN if name.startswith("async") else PLAIN)
        if name in MAX_RATIO_TO_PLAIN and plain:
            row["of_plain"] = summary(ratios(slices[name], plain))
            row["targets"].append(
                at_most(MAX_RATIO_TO_PLAIN[name], "a plain block", row["of_plain"]["median"])
            )
        if name == NESTED:
            row["of_outer"] = summary(ratios(slices[name], slices[OUTER]))
            row["targets"].append(at_most(MAX_NESTED_RATIO, "an outer block", row["of_outer"]["median"]))
        return row

    def run(self, step: Callable[[], None]) -> Result:
        try:
            return super().run(step)
        finally:  # delete the keys, because stock, fencing counter and permit count keys have no TTL
            client = self.client()
            keys = client.scan_iter(f"*{self.prefix}:*", count=1000)
            while batch := [*islice(keys, 1000)]:
                client.delete(*batch)


def bytes_per_object(make: Call, objects: int = 2000) -> float:
    """Return the average bytes per live object, as allocated by Python's allocators."""
    gc.collect()
    tracemalloc.start()
    try:
        alive = [make(number) for number in islice(CALL_COUNTER, objects)]
        gc.collect()
        return tracemalloc.get_traced_memory()[0] / len(alive)
    finally:
        tracemalloc.stop()


class LockCreation(Table):
    """Measures the time and memory needed to create a lock object, without acquiring it."""

    note = NOTE
    plan_scale = 1.0, 0.1
    peer = "redis-py: client.lock(name)"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "making a lock")

    def row_specs(self) -> Iterator[RowSpec]:
        url, client = self.url, self.client()
        self._calls: dict[str, Call] = {
            self.peer: lambda number: client.lock(f"order:{number}", timeout=LEASE),
            "Lock(client, name)": lambda number: redbolt.Lock(client, f"order:{number}"),
            "Lock(url, name)": lambda number: redbolt.Lock(url, f"order:{number}"),
        }
        for name, call in self._calls.items():
            make = partial(Caller, call=call)
            yield RowSpec(name, make) if name == self.peer else redbolt_row(name, make, 1, self.peer)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row = super().evaluate(name, slices) | {"bytes": bytes_per_object(self._calls[name])}
        if name != self.peer:
            row["memory_redis_py"] = row["bytes"] / bytes_per_object(self._calls[self.peer])
            row["targets"].append(at_most(1, "the memory", row["memory_redis_py"]))
        return row


class NewRedLockPerCall(Table):
    """Compares creating a new RedLock for each call with reusing one object."""

    note = NOTE
    best_cpu_pinning = "apart"
    speedup_key = "speed_kept"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"a new RedLock each time, {len(setup.urls)} nodes")

    def row_specs(self) -> Iterator[RowSpec]:
        urls, key = self.setup.urls, self.setup.key
        reused = "kept RedLock, fixed lease, acquire and release"
        yield RowSpec(Baseline.name, lambda name: Baseline(urls, key()))
        yield redbolt_row(
            reused, lambda name: Caller(name, cycle(redbolt.RedLock(urls, key(), timeout=LEASE))), peer=""
        )
        styles: dict[str, Any] = {"clients": [self.client(url=url) for url in urls], "urls": urls}
        for style, nodes in styles.items():
            call = with_block(self.prefix, partial(redbolt.RedLock, nodes))
            yield redbolt_row(f"with RedLock({style}, name)", partial(Caller, call=call), 1, reused)


class _ThreadedBaseline(ThreadedRow):
    """Computes throughput from the total elapsed time.

    Hundreds of threads do not start together, so the sum of their individual rates would be too high.
    """

    def run(self, seconds: float, limit: int) -> Slice:
        begin = perf_counter()
        done = super().run(seconds, limit)
        return replace(done, rate=len(done.took_ns) / (perf_counter() - begin))


class UncontendedThreads(Table):
    """Threads that share a client, and never contend for the same lock."""

    note = NOTE
    best_cpu_pinning = "free"
    concurrent = True
    plan_scale = 0.25, 1.5

    def __init__(self, setup: Setup, threads: int) -> None:
        self._threads = threads
        super().__init__(setup, f"{threads} threads, a new lock each time")

    def row_specs(self) -> Iterator[RowSpec]:
        threads, key = self._threads, self.setup.key

        def row(name: str, make: LockFactory) -> Row:
            return ThreadCallers(name, with_block(self.prefix, make), threads)

        yield RowSpec(
            Baseline.name,
            lambda name: _ThreadedBaseline([Baseline([self.url], key()) for _ in range(threads)]),
        )
        yield RowSpec(REDIS_PY, lambda name: row(name, partial(self.client(threads).lock, timeout=LEASE)))
        yield redbolt_row(
            "with Lock(client, name)", lambda name: row(name, partial(redbolt.Lock, self.client())), 6
        )


def tables(setup: Setup) -> Iterator[Table]:
    """Yield the tables that can run on these servers."""
    yield LockPatterns(setup)
    yield LockCreation(setup)
    if len(setup.urls) > 1:
        yield NewRedLockPerCall(setup)
    for threads in THREAD_COUNTS:
        yield UncontendedThreads(setup, threads)


def plotted(slices: dict[str, list[Slice]]) -> dict[str, list[Slice]]:
    """Return the rows of `LockPatterns` that the plot shows: the plain ``with`` block, on both engines."""
    shown = Baseline.name, REDIS_PY, PLAIN, f"{PLAIN}, pure engine"
    return {name: row for name, row in slices.items() if name in shown}
