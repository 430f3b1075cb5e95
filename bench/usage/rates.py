"""Compares `RateLimiter` latency for allowed calls with other libraries, for ``python -m bench usage``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import redbolt
from bench.cycles.scenarios import Result, Setup, at_least
from bench.harness.runner import Row, Slice, figures, ratios, summary
from bench.peers.apart import LIMITERS
from bench.peers.in_process import Python, Redbolt
from bench.peers.worker import PER_SECOND, Limiter
from bench.usage.table import Form, Table

__all__ = ["Rates"]

TARGET = 1.5
NOTE = f"""\
Each rate limiter allows {PER_SECOND:,} calls a second to one caller; a refusal fails its row. The fastest
peer is the one with the lowest p50."""


class Rates(Table):
    """Measures rate limiter latency for a single caller that stays below the limit."""

    note = NOTE
    scale = 5.0, 0.25  # run for several seconds, so that earlier calls expire from the rate window

    def __init__(self, setup: Setup) -> None:
        super().__init__(replace(setup, peers=LIMITERS), "a granted call of a rate limiter")
        self.plan = replace(self.plan, collect=False)  # disable GC, as the peers' processes do
        if self.rows:
            self.add_peers([self.url], many_nodes=False)

    def forms(self) -> Iterator[Form]:
        for engine in self.setup.engines:
            target = TARGET if engine == "native" else 0.0
            yield Form(Redbolt.title("RateLimiter", engine), partial(self._row, engine), "", target, engine)

    def _row(self, engine: str, name: str) -> Row:
        limiter = redbolt.RateLimiter(
            self.url, self.setup.key(), (PER_SECOND, 1), blocking=False, engine=engine
        )
        return Python(name, Limiter(lambda: limiter.acquire()))

    def judge(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row: Result = {"row": name, **figures(slices[name]), "targets": []}
        if all(peer.name in slices for peer in LIMITERS):  # a missing peer might be the fastest
            fastest = min((peer.name for peer in LIMITERS), key=lambda peer: figures(slices[peer])["p50_us"])
            speed = row["speed_fastest"] = summary(ratios(slices[fastest], slices[name]))
            if (form := self._forms.get(name)) and form.target:
                row["targets"].append(at_least(form.target, f"as fast as {fastest}", speed["median"]))
        return row
