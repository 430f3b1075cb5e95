"""Measures all cases through one interface, and prints their figures as JSON. It empties its servers."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Any

import redis

import redbolt
from bench.features.cases import Cases, Group
from bench.features.figures import PEER, Figures, compare
from bench.features.interfaces import Awaiting, Blocking, Interface
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.interrupts import run_and_exit
from bench.harness.patching import INSTALLED
from bench.harness.runner import Plan
from bench.switch.request_rows import compat_installed


def measure_group(group: Group, interface: Interface, urls: Sequence[str], plan: Plan) -> dict[str, Figures]:
    with ExitStack() as stack:
        if can_pin() and group.callers == 1:
            pinning = stack.enter_context(closing(CpuPinning(urls)))
            pinning.pin("together" if group.is_on_one_server else "apart")
        rows = []
        for name, call in {PEER: group.peer, **group.rows}.items():
            row = stack.enter_context(closing(interface.row(name, call, group.callers)))
            if name == INSTALLED:
                row.slice_context = compat_installed
            rows.append(row)
        return compare(rows, plan)


def measure(
    interface: Interface, urls: Sequence[str], plan: Plan, pattern: str
) -> Iterator[tuple[str, Figures]]:
    with redis.Redis.from_url(urls[0]) as client:
        for case in Cases(interface, urls):
            if re.search(pattern, case.name, re.IGNORECASE):
                client.flushall()
                redbolt.close()  # or a stock would take the emptied server for a loss of data
                yield from measure_group(case.prepare(), interface, urls, plan).items()


def main(job: dict[str, Any]) -> None:
    plan = Plan(job["passes"], job["seconds"], gc_enabled=True)
    with asyncio.Runner() as loop:
        interface = Awaiting(loop) if job["is_async"] else Blocking()
        print(json.dumps(dict(measure(interface, job["urls"], plan, job["rows"]))))
    redbolt.close()


if __name__ == "__main__":
    run_and_exit(lambda: main(json.loads(sys.argv[1])))
