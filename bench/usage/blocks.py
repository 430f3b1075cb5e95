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
from bench.peers import Threads
from bench.usage.callers import NUMBERS, Call, Caller, TaskCallers, ThreadCallers
from bench.usage.table import Form, Table
from redbolt.compat import redis_py as compat

__all__ = ["Blocks", "Making", "OnNodes", "OnOwnKeys", "plotted", "tables"]

LEASE = 30
"""The lease in seconds for redis-py's lock and its replacements, which otherwise never expire."""
THREADS = (8, 64, 256)
ARTICLES = 1000
REDIS_PY = "redis-py: with client.lock(name)"
PLAIN, AWAITED = "with Lock(client, name)", "async with Lock(client, name)"
MOST_OF_PLAIN = {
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
redis-py's lock and its replacements get timeout={LEASE}. Sales rotate over {ARTICLES:,} items. Each row is
compared with the redis-py row above it."""

Make = Callable[[str], Any]


def block(prefix: str, make: Make) -> Call:
    """Return a function that runs an empty ``with`` block on a new lock with a unique name."""

    def call(number: int) -> None:
        with make(f"{prefix}:{number}"):
            pass

    return call


def calls(prefix: str, make: Make, **how: Any) -> Call:
    """Return a function that tries to acquire a new lock with a unique name, and releases it on success."""

    def call(number: int) -> None:
        lock = make(f"{prefix}:{number}")
        if lock.acquire(**how):
            lock.release()

    return call


def cycle(lock: Any) -> Call:
    """Return a function that acquires and releases the same lock object on each call."""

    def call(number: int) -> None:
        lock.acquire()
        lock.release()

    return call


def ours(name: str, make: Callable[[str], Row], target: float = 0.0, peer: str = REDIS_PY) -> Form:
    """Return the definition of a redbolt row that uses the default engine."""
    return Form(name, make, peer, target, redbolt.engine().name)


class Blocks(Table):
    """Measures every way to acquire an uncontended lock on one server."""

    note = NOTE

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "a new lock each time")

    def forms(self) -> Iterator[Form]:
        url, client, entering = self.url, self.client(), self._entering
        by_client = partial(redbolt.Lock, client)
        yield Form(Baseline.name, lambda name: Baseline([url], self.setup.key()))
        yield Form(REDIS_PY, entering(lambda name: client.lock(name, timeout=LEASE)))
        yield ours(PLAIN, entering(by_client), 4)
        yield ours("with Lock(url, name)", entering(partial(redbolt.Lock, url)), 4)
        yield ours("with servers.lock(name), by connect()", entering(redbolt.connect(url).lock), 4)
        decorated = redbolt.locked(client, self.prefix + ":{number}")(lambda number: None)
        yield ours("@locked(client, name)", partial(Caller, call=decorated), 3.5)
        plugged = partial(client.lock, timeout=LEASE, lock_class=redbolt.Lock)
        yield ours("with client.lock(name, lock_class=Lock)", entering(plugged))
        yield ours(
            "with compat Lock(client, name)", entering(partial(compat.Lock, client, timeout=LEASE)), 3.5
        )
        yield ours("with Lock(client, name), Prometheus on", partial(self._observed, by_client), 2.5)
        pure = entering(partial(by_client, engine="pure"))
        yield Form("with Lock(client, name), pure engine", pure, REDIS_PY, 1.5, "pure")
        kept = cycle(by_client(self.setup.key(), timeout=LEASE))
        yield ours("kept Lock, fixed lease, acquire and release", partial(Caller, call=kept))
        yield from self._other_lines(client)
        yield from self._other_types(client)
        yield from self._three_locks(client)
        yield from self._refused(client)
        yield from self._sales(client)
        yield from self._awaited()
        yield from self._repeated(client)

    def _entering(self, make: Make) -> Callable[[str], Caller]:
        return partial(Caller, call=block(self.prefix, make))

    def _observed(self, make: Make, name: str) -> Row:
        from prometheus_client import CollectorRegistry

        from redbolt.prometheus import export

        @contextmanager
        def metrics() -> Iterator[None]:
            end = export(CollectorRegistry())
            try:
                yield
            finally:
                end()

        row = self._entering(make)(name)
        row.around = metrics
        return row

    def _other_lines(self, client: Any) -> Iterator[Form]:
        prefix, lock = self.prefix, partial(redbolt.Lock, client)
        ways: dict[str, dict[str, Any]] = {
            "": {},
            "blocking=False": {"blocking": False},
            "blocking_timeout=3": {"blocking_timeout": 3},
        }
        for text, how in ways.items():
            yield ours(f"acquire({text}) and release()", partial(Caller, call=calls(prefix, lock, **how)))
        options: dict[str, dict[str, Any]] = {
            "max_hold=600": {"max_hold": 600},
            "on_lost=print": {"on_lost": print},
            "fence=True": {"fence": True},
        }
        for text, option in options.items():
            yield ours(f"with Lock(client, name, {text})", self._entering(partial(lock, **option)))

        def looking(number: int) -> None:
            with redbolt.Lock(client, f"{prefix}:{number}") as held:
                held.lost.is_set()

        def beside_kept(name: str) -> Row:
            kept = lock(self.setup.key())
            cycle(kept)(0)
            return self._entering(lambda _: lock(kept.name))(name)

        yield ours("with, and a look at lost", partial(Caller, call=looking))
        yield ours("with, beside a kept object of that name", beside_kept)

    def _refused(self, client: Any) -> Iterator[Form]:
        taken, peer = f"{self.prefix}:taken", "redis-py: a refused attempt"

        def refused(make: Make, name: str) -> Row:
            client.set(taken, "another holder", ex=3600)
            return Caller(name, calls(self.prefix, lambda _: make(taken), blocking=False))

        yield Form(peer, partial(refused, partial(client.lock, timeout=LEASE)))
        yield ours("a refused attempt", partial(refused, partial(redbolt.Lock, client)), 2, peer)

    def _other_types(self, client: Any) -> Iterator[Form]:
        yield ours(
            "with ReentrantLock(client, name)", self._entering(partial(redbolt.ReentrantLock, client)), 2.3
        )
        types: dict[str, Make] = {
            "FairLock(client, name)": partial(redbolt.FairLock, client),
            "FencedLock(client, name)": partial(redbolt.FencedLock, client),
            "ReadWriteLock(client, name).read": lambda name: redbolt.ReadWriteLock(client, name).read,
            "ReadWriteLock(client, name).write": lambda name: redbolt.ReadWriteLock(client, name).write,
            "Semaphore(client, name, 10)": lambda name: redbolt.Semaphore(client, name, 10),
        }
        for text, make in types.items():
            yield ours(f"with {text}", self._entering(make))

    def _three_locks(self, client: Any) -> Iterator[Form]:
        prefix = self.prefix
        lock = partial(redbolt.Lock, client)

        def nested(make: Make, number: int) -> None:
            name = f"{prefix}:{number}"
            with make(name + "a"), make(name + "b"), make(name + "c"):
                pass

        def multi_lock(name: str) -> redbolt.MultiLock:
            return redbolt.MultiLock([lock(name + part) for part in "abc"])

        peer = "redis-py: three nested locks"
        yield Form(peer, partial(Caller, call=partial(nested, partial(client.lock, timeout=LEASE))))
        yield ours("three nested Locks", partial(Caller, call=partial(nested, lock)), peer=peer)
        yield ours("with MultiLock(a, b, c)", self._entering(multi_lock), peer=peer)

    def _sales(self, client: Any) -> Iterator[Form]:
        prefix = self.prefix

        def by_redis_py(number: int) -> None:
            stock = f"{prefix}:stock:{number % ARTICLES}"
            with client.lock(f"{stock}:lock", timeout=LEASE):
                client.set(stock, int(client.get(stock) or 0) - 1)

        def by_transaction(number: int) -> None:
            stock = f"{prefix}:stock:{number % ARTICLES}"
            with redbolt.Lock(client, f"{stock}:lock").transaction(stock) as tx:
                tx[stock] = int(tx[stock] or 0) - 1

        def by_update(number: int) -> None:
            stock = f"{prefix}:stock:{number % ARTICLES}"
            redbolt.Lock(client, f"{stock}:lock").update(
                lambda tx: tx.set(stock, int(tx[stock] or 0) - 1), stock
            )

        peer = "redis-py: sale under its lock"
        yield Form(peer, partial(Caller, call=by_redis_py))
        yield ours("sale in a transaction", partial(Caller, call=by_transaction), 3.5, peer)
        yield ours("sale by update", partial(Caller, call=by_update), peer=peer)

    def _awaited(self) -> Iterator[Form]:
        client, prefix, lock = self.async_client(), self.prefix, redbolt.asyncio.Lock

        def entering(make: Make) -> Callable[[str], Row]:
            async def call(number: int) -> None:
                async with make(f"{prefix}:{number}"):
                    pass

            return lambda name: TaskCallers(name, call, 1, self.loop)

        async def by_calls(number: int) -> None:
            made = lock(client, f"{prefix}:{number}")
            await made.acquire()
            await made.release()

        peer = "redis-py: async with client.lock(name)"
        yield Form(peer, entering(partial(client.lock, timeout=LEASE)))
        yield ours(AWAITED, entering(partial(lock, client)), 3.5, peer)
        yield ours("async with Lock(url, name)", entering(partial(lock, self.url)), 3.5, peer)
        yield ours(
            "async acquire() and release()", lambda name: TaskCallers(name, by_calls, 1, self.loop), peer=peer
        )

    def _repeated(self, client: Any) -> Iterator[Form]:
        key, result = f"{self.prefix}:result", {"charge": "ch_17", "cents": 4200}
        decorator = partial(redbolt.idempotent, name=self.prefix + ":pay:{request_id}")
        async_client = self.async_client()

        def pay(request_id: int) -> object:
            return result

        async def pay_async(request_id: int) -> object:
            return result

        def calling(function: Any, argument: object, name: str, awaited: bool = False) -> Row:
            def call(number: int) -> Any:
                return function(argument)

            client.set(key, json.dumps(result))
            return TaskCallers(name, call, 1, self.loop) if awaited else Caller(name, call)

        peer = "redis-py: client.get(key)"
        yield Form(peer, partial(calling, client.get, key))
        yield ours("@idempotent, repeated call", partial(calling, decorator(client)(pay), 1), 1, peer)
        checked = decorator(client, fingerprint=True)(pay)
        yield ours("@idempotent with fingerprint, repeated call", partial(calling, checked, 2), 1, peer)
        pure = partial(calling, decorator(client, engine="pure")(pay), 3)
        yield Form("@idempotent, repeated call, pure engine", pure, peer, 1, "pure")
        peer, awaiting = "redis-py: await client.get(key)", partial(calling, awaited=True)
        yield Form(peer, partial(awaiting, async_client.get, key))
        repeated = partial(
            awaiting, decorator(async_client, name=self.prefix + ":{request_id}")(pay_async), 4
        )
        yield ours("async @idempotent, repeated call", repeated, 1, peer)

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row = super().judge(name, slices)
        plain = slices.get(AWAITED if name.startswith("async") else PLAIN)
        if name in MOST_OF_PLAIN and plain:
            row["of_plain"] = summary(ratios(slices[name], plain))
            row["targets"].append(at_most(MOST_OF_PLAIN[name], "a plain block", row["of_plain"]["median"]))
        return row

    def run(self, step: Callable[[], None]) -> Result:
        try:
            return super().run(step)
        finally:  # delete the keys, because stock, fencing counter and permit count keys have no TTL
            client = self.client()
            keys = client.scan_iter(f"*{self.prefix}:*", count=1000)
            while batch := [*islice(keys, 1000)]:
                client.delete(*batch)


def bytes_each(make: Call, objects: int = 2000) -> float:
    """Return the average bytes per live object, as allocated by Python's allocators."""
    gc.collect()
    tracemalloc.start()
    try:
        kept = [make(number) for number in islice(NUMBERS, objects)]
        gc.collect()
        return tracemalloc.get_traced_memory()[0] / len(kept)
    finally:
        tracemalloc.stop()


class Making(Table):
    """Measures the time and memory needed to create a lock object, without acquiring it."""

    note = NOTE
    scale = 1.0, 0.1
    peer = "redis-py: client.lock(name)"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "making a lock")

    def forms(self) -> Iterator[Form]:
        url, client = self.url, self.client()
        self._calls: dict[str, Call] = {
            self.peer: lambda number: client.lock(f"order:{number}", timeout=LEASE),
            "Lock(client, name)": lambda number: redbolt.Lock(client, f"order:{number}"),
            "Lock(url, name)": lambda number: redbolt.Lock(url, f"order:{number}"),
        }
        for name, call in self._calls.items():
            make = partial(Caller, call=call)
            yield Form(name, make) if name == self.peer else ours(name, make, 1, self.peer)

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row = super().judge(name, slices) | {"bytes": bytes_each(self._calls[name])}
        if name != self.peer:
            row["memory_redis_py"] = row["bytes"] / bytes_each(self._calls[self.peer])
            row["targets"].append(at_most(1, "the memory", row["memory_redis_py"]))
        return row


class OnNodes(Table):
    """Compares creating a new RedLock for each call with reusing one object."""

    note = NOTE
    fastest = "apart"
    speed_key = "speed_kept"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"a new RedLock each time, {len(setup.urls)} nodes")

    def forms(self) -> Iterator[Form]:
        urls, key = self.setup.urls, self.setup.key
        kept = "kept RedLock, fixed lease, acquire and release"
        yield Form(Baseline.name, lambda name: Baseline(urls, key()))
        yield ours(
            kept, lambda name: Caller(name, cycle(redbolt.RedLock(urls, key(), timeout=LEASE))), peer=""
        )
        ways: dict[str, Any] = {"clients": [self.client(url=url) for url in urls], "urls": urls}
        for way, nodes in ways.items():
            call = block(self.prefix, partial(redbolt.RedLock, nodes))
            yield ours(f"with RedLock({way}, name)", partial(Caller, call=call), 1, kept)


class _Baselines(Threads):
    """Computes throughput from the total elapsed time.

    Hundreds of threads do not start together, so the sum of their individual rates would be too high.
    """

    def run(self, seconds: float, limit: int) -> Slice:
        begin = perf_counter()
        done = super().run(seconds, limit)
        return replace(done, rate=len(done.took_ns) / (perf_counter() - begin))


class OnOwnKeys(Table):
    """Threads that share a client, and never contend for the same lock."""

    note = NOTE
    fastest = "free"
    concurrent = True
    scale = 0.25, 1.5

    def __init__(self, setup: Setup, threads: int) -> None:
        self._threads = threads
        super().__init__(setup, f"{threads} threads, a new lock each time")

    def forms(self) -> Iterator[Form]:
        threads, key = self._threads, self.setup.key

        def row(name: str, make: Make) -> Row:
            return ThreadCallers(name, block(self.prefix, make), threads)

        yield Form(
            Baseline.name, lambda name: _Baselines([Baseline([self.url], key()) for _ in range(threads)])
        )
        yield Form(REDIS_PY, lambda name: row(name, partial(self.client(threads).lock, timeout=LEASE)))
        yield ours("with Lock(client, name)", lambda name: row(name, partial(redbolt.Lock, self.client())), 6)


def tables(setup: Setup) -> Iterator[Table]:
    """Yield the tables that can run on these servers."""
    yield Blocks(setup)
    yield Making(setup)
    if len(setup.urls) > 1:
        yield OnNodes(setup)
    for threads in THREADS:
        yield OnOwnKeys(setup, threads)


def plotted(slices: dict[str, list[Slice]]) -> dict[str, list[Slice]]:
    """Return the rows of `Blocks` that the plot shows: the plain ``with`` block, on both engines."""
    shown = Baseline.name, REDIS_PY, PLAIN, f"{PLAIN}, pure engine"
    return {name: row for name, row in slices.items() if name in shown}
