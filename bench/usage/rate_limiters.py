"""Compares `RateLimiter` latency for allowed calls with other libraries, for ``python -m bench usage``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import redbolt
from bench.cycles.scenarios import Result, Setup, at_least
from bench.harness.runner import Row, Slice, latency_percentiles, ratios, summary
from bench.peers.in_process import LockRow, RedboltRow
from bench.peers.out_of_process import LIMITERS
from bench.peers.worker import RATE_LIMIT, Limiter
from bench.usage.table import RowSpec, Table

__all__ = ["RateLimiters"]

MIN_SPEEDUP = 1.5
NOTE = f"""\
Each rate limiter allows {RATE_LIMIT:,} calls a second to one caller; a refusal fails its row. The fastest
peer is the one with the lowest p50."""


class RateLimiters(Table):
    """Measures rate limiter latency for a single caller that stays below the limit."""

    note = NOTE
    plan_scale = 5.0, 0.25  # run for several seconds, so that earlier calls expire from the rate window

    def __init__(self, setup: Setup) -> None:
        super().__init__(replace(setup, peers=LIMITERS), "a granted call of a rate limiter")
        self.plan = replace(self.plan, gc_enabled=False)  # disable GC, as the peers' processes do
        if self.rows:
            self.add_peers([self.url], is_multi_node=False)

    def row_specs(self) -> Iterator[RowSpec]:
        for engine in self.setup.engines:
            target = MIN_SPEEDUP if engine == "native" else 0.0
            yield RowSpec(
                RedboltRow.title("RateLimiter", engine), partial(self._row, engine), "", target, engine
            )

    def _row(self, engine: str, name: str) -> Row:
        limiter = redbolt.RateLimiter(
            self.url, self.setup.key(), (RATE_LIMIT, 1), blocking=False, engine=engine
        )
        return LockRow(name, Limiter(lambda: limiter.acquire()))

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row: Result = {"row": name, **latency_percentiles(slices[name]), "targets": []}
        if all(peer.name in slices for peer in LIMITERS):  # a missing peer might be the fastest
            fastest = min(
                (peer.name for peer in LIMITERS), key=lambda peer: latency_percentiles(slices[peer])["p50_us"]
            )
            speed = row["speed_fastest"] = summary(ratios(slices[fastest], slices[name]))
            if (spec := self._row_specs.get(name)) and spec.target:
                row["targets"].append(at_least(spec.target, f"as fast as {fastest}", speed["median"]))
        return row
