"""The base class for benchmark tables in which each row has its own reference row."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property, partial
from statistics import median

import redis
import redis.asyncio

import redbolt.asyncio
from bench.baselines.baseline import Baseline
from bench.cycles.scenarios import Result, Scenario, Setup, at_least
from bench.harness.names import is_selected
from bench.harness.runner import Row, Slice, latency_percentiles, p50, rate, ratios, summary

__all__ = ["RowSpec", "Table"]


@dataclass(frozen=True)
class RowSpec:
    """The definition of one row: a variant of the operation that the table measures.

    Attributes:
        make: creates the row from its name.
        peer: the row that it is compared with.
        target: the lowest allowed speed, as a multiple of the peer's.
        engine: the engine that it uses; empty if it is not redbolt's.
    """

    name: str
    make: Callable[[str], Row]
    peer: str = ""
    target: float = 0.0
    engine: str = ""


class Table(Scenario):
    """Runs the rows that ``--rows`` and ``--engine`` select, plus their reference rows and the C baseline."""

    best_cpu_pinning = "together"
    note: str
    """An explanation of the table, printed below the report."""
    concurrent = False
    """Whether each row has concurrent callers. If so, rows are compared by throughput instead of latency."""
    speedup_key = "speed_redis_py"
    plan_scale = 1.0, 0.25
    """The factors by which this table scales the run's pass count and slice length."""

    def __init__(self, setup: Setup, title: str) -> None:
        super().__init__(setup, title)
        passes, seconds = (
            max(1, round(self.plan.passes * self.plan_scale[0])),
            self.plan.seconds * self.plan_scale[1],
        )
        self.plan = replace(self.plan, passes=passes, seconds=seconds, gc_enabled=True)
        self.url, self.prefix = setup.urls[0], setup.key()
        self.stack = ExitStack()
        self._row_specs = {spec.name: spec for spec in self.row_specs()}
        wanted = {
            name
            for spec in self._row_specs.values()
            if spec.engine in setup.engines and is_selected(setup.rows, title, spec.name)
            for name in (spec.name, spec.peer, Baseline.name)
        }
        for name, spec in self._row_specs.items():
            if name in wanted:
                self.add(name, partial(spec.make, name))

    def row_specs(self) -> Iterator[RowSpec]:
        """Yield the definitions of all rows, in report order."""
        raise NotImplementedError

    def client(self, connections: int = 1, url: str = "") -> redis.Redis:
        """Return a client of redis-py whose pool has this many open connections."""
        client = redis.Redis.from_url(url or self.url, max_connections=max(connections, 100))
        self.stack.enter_context(client)
        with ExitStack() as borrowed:
            for _ in range(connections):
                borrowed.enter_context(client.client()).ping()
        return client

    @cached_property
    def loop(self) -> asyncio.Runner:
        """The standard event loop, shared by all rows."""
        loop = self.stack.enter_context(asyncio.Runner())
        self.stack.callback(lambda: loop.run(redbolt.asyncio.close()))
        return loop

    def async_client(self) -> redis.asyncio.Redis:
        """Return an asyncio client. Tasks begin together, so the warm-up pass opens all its connections."""
        loop = self.loop
        client: redis.asyncio.Redis = redis.asyncio.Redis.from_url(self.url)
        self.stack.callback(lambda: loop.run(client.aclose()))
        return client

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        spec, row_slices = self._row_specs[name], slices[name]
        row: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        if self.concurrent:
            row["rate"] = median(map(rate, row_slices))
        if baseline := slices.get(Baseline.name):
            row["baseline"] = summary(ratios(row_slices, baseline, rate if self.concurrent else p50))
        if peer := slices.get(spec.peer):
            speed = summary(ratios(row_slices, peer, rate) if self.concurrent else ratios(peer, row_slices))
            row |= {self.speedup_key: speed, "peer": spec.peer}
            if spec.target:
                row["targets"].append(at_least(spec.target, "as fast", speed["median"]))
        return row

    def close(self) -> None:
        super().close()
        self.stack.close()
