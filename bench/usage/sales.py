"""``python -m bench sales``: compares transactions with a Lua script sent by redis-py, in a flash sale."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from typing import Any

import redbolt
import redbolt.asyncio
from bench.cycles.scenarios import Result, Setup
from bench.harness.runner import Slice
from bench.usage.callers import Call, Caller, TaskCallers, ThreadCallers
from bench.usage.table import RowSpec, Table

__all__ = ["INITIAL_STOCK", "SCRIPT", "Sales", "SoldOut", "deduct", "verify_sales"]

CONTENDERS = 100
INITIAL_STOCK = 10**9
MIN_SPEEDUP_BY_STYLE = {"update": 3.0, "with": 0.8}
CALL_BY_STYLE = {"update": "lock.update()", "with": "with lock.transaction()"}
SCRIPT = """
local left = tonumber(redis.call('get', KEYS[1]))
if left < 1 then return redis.error_reply('sold out') end
redis.call('set', KEYS[1], left - 1)
return left - 1
"""
NOTE = """\
Threads are compared with the script sent by redis.Redis, tasks with the one sent by redis.asyncio.Redis.
Each sale creates a lock, except in the rows with a kept lock.
Starved: contenders without a second sale, in the worst pass. After each slice the stock must be exact, and
each sale must have seen another remainder; otherwise the row fails."""


class SoldOut(LookupError):
    """The stock is empty."""


def deduct(stock: str, tx: Any) -> int:
    """Sell one unit, and return how many are left. ``tx`` is a transaction, or a client of redis-py."""
    left = int(tx[stock])
    if left < 1:
        raise SoldOut("sold out")
    tx[stock] = left - 1
    return left - 1


def verify_sales(remainders: list[int], left: int) -> None:
    """Raise an error unless every sale saw a different remaining count and reduced the stock by one."""
    sales, distinct = len(remainders), len(set(remainders))
    if not sales == distinct == INITIAL_STOCK - left:
        raise RuntimeError(
            f"the stock fell by {INITIAL_STOCK - left:,} in {sales:,} sales of {distinct:,} distinct units"
        )


class Sales(Table):
    """All contenders of one process sell the same item."""

    note = NOTE
    best_cpu_pinning = "free"
    concurrent = True
    speedup_key = "speed_script"
    plan_scale = 0.6, 2.0

    def __init__(self, setup: Setup, contenders: int = CONTENDERS) -> None:
        self._contenders = contenders
        self._callers: dict[str, Caller] = {}
        self._remainders: list[int] = []
        self._stock = f"{setup.key()}:stock"
        self._options = {"engine": setup.engines[0]} if setup.is_engine_forced else {}
        super().__init__(setup, f"{contenders} contenders for one item")
        self._stock_client = self.client()

    def row_specs(self) -> Iterator[RowSpec]:
        engine = self._options.get("engine") or redbolt.engine().name
        for kind in ("threads", "tasks"):
            script = f"{kind}, Lua script"
            yield RowSpec(script, partial(self._row, kind, "script", True))
            for style, reuses_lock in product(MIN_SPEEDUP_BY_STYLE, (True, False)):
                name = f"{kind}, {CALL_BY_STYLE[style]}"
                if reuses_lock:
                    name += ", kept lock"
                target = MIN_SPEEDUP_BY_STYLE[style] if engine == "native" else 0.0
                yield RowSpec(name, partial(self._row, kind, style, reuses_lock), script, target, engine)

    def _row(self, kind: str, style: str, reuses_lock: bool, name: str) -> Caller:
        tasks = kind == "tasks"
        client: Any = (
            self.async_client() if tasks else self.client(self._contenders if style == "script" else 1)
        )
        lock_class: Any = redbolt.asyncio.Lock if tasks else redbolt.Lock
        new_lock = partial(lock_class, client, self.setup.key(), **self._options)
        shared = new_lock() if reuses_lock else None
        lock = (lambda: shared) if reuses_lock else new_lock
        sell = partial(deduct, self._stock)
        if style == "with":
            call = self._transaction_call(lock, sell, tasks)
        elif style == "update":
            call = self._request_call(lambda: lock().update(sell, self._stock), tasks)
        else:
            call = self._request_call(partial(client.register_script(SCRIPT), [self._stock]), tasks)
        arguments = name, call, self._contenders
        row = self._callers[name] = TaskCallers(*arguments, self.loop) if tasks else ThreadCallers(*arguments)
        row.slice_context = self._fill_and_verify_stock
        return row

    def _request_call(self, send: Callable[[], Any], tasks: bool) -> Call:
        record_sale = self._remainders.append

        async def in_task(number: int) -> None:
            record_sale(await send())

        return in_task if tasks else lambda number: record_sale(send())

    def _transaction_call(self, lock: Callable[[], Any], sell: Callable[[Any], int], tasks: bool) -> Call:
        stock, record_sale = self._stock, self._remainders.append

        def in_thread(number: int) -> None:
            with lock().transaction(stock) as tx:
                left = sell(tx)
            record_sale(left)

        async def in_task(number: int) -> None:
            async with lock().transaction(stock) as tx:
                left = sell(tx)
            record_sale(left)

        return in_task if tasks else in_thread

    @contextmanager
    def _fill_and_verify_stock(self) -> Iterator[None]:
        """Fill the stock, and afterwards check it against the remaining counts that the contenders saw."""
        self._remainders.clear()
        self._stock_client.set(self._stock, INITIAL_STOCK)
        try:
            yield
            left = int(self._stock_client.get(self._stock) or 0)
        finally:
            self._stock_client.delete(self._stock)
        verify_sales(self._remainders, left)

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row = super().evaluate(name, slices)
        row["sales"] = row.pop("rate")
        starved = row["starved"] = max(self._callers[name].starved[-self.plan.passes :])
        if "peer" in row:
            row["targets"].append({"target": "starved <= 0", "measured": starved, "met": not starved})
        return row
