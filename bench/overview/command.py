"""Runs the benchmark overview on embedded servers, or on the servers given with ``--nodes``."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path

import redis
from rich.console import Console

import redbolt
from bench.harness import environments
from bench.harness.cores import Cores, can_pin
from bench.harness.delay import delayed
from bench.harness.names import section_id
from bench.harness.report import head
from bench.overview.screen import WIDTH, Section, draw, verdict
from bench.overview.sections import Run
from bench.switch.requests import IDLE_TIME
from redbolt.local import LocalNodes

__all__ = ["run"]

DELAY = 0.0005  # the added round-trip time in seconds
FOOT = "Shorter is better, except for sales. +RTT: added round-trip time. More: `python -m bench --help`."

Steps = dict[str, Callable[[], Section]]
"""Maps each section's name, as used by progress messages and ``--rows``, to its measuring function."""


def run(
    urls: Sequence[str], scale: float, only: re.Pattern[str] | None, json_to: str | None, argv: Sequence[str]
) -> int:
    """Measure and print the overview.

    If ``urls`` is empty, embedded servers are started. ``scale`` multiplies the measurement time.
    """
    with ExitStack() as stack:
        measuring = Run(f"redbolt-bench:{os.urandom(6).hex()}:", _peer(), scale)
        if urls:
            stack.enter_context(_cleaned(urls, measuring.prefix))
            steps = _on_own_servers(measuring, urls)
        else:
            nodes = stack.enter_context(LocalNodes(5))
            urls = [node.url for node in nodes]
            stack.callback(redbolt.close)
            steps = _on_embedded_servers(measuring, nodes, stack)
        sections = _measure(steps, only)
        top = head(urls, "", "", argv)

    lines = f"redbolt {top['redbolt']}; {top['python']}; {top['servers'].partition(';')[0]}", top["machine"]
    draw(
        Console(file=sys.stderr if json_to == "-" else sys.stdout, width=WIDTH),
        lines,
        [*sections.values()],
        FOOT,
    )
    if json_to:
        _write(json_to, top, sections)

    rows = [row for section in sections.values() for row in section.rows]
    if failed := [row for row in rows if row.kind == "ours" and row.value is None]:
        print(
            f"bench: {len(failed)} of redbolt's rows failed; the first error: {failed[0].text}",
            file=sys.stderr,
        )
    return int(bool(failed))


def _peer() -> str:
    try:
        return environments.site_packages("python-redis-lock")
    except environments.Unavailable:
        return ""


def _measure(steps: Steps, only: re.Pattern[str] | None) -> dict[str, Section]:
    """Measure the selected sections, announce each on stderr, and return them by id."""
    names = [name for name in steps if only is None or only.search(name)]
    if not names:
        raise environments.Unavailable(f"--rows matches none of the sections: {'; '.join(steps)}")

    sections = {}
    for number, name in enumerate(names, 1):
        print(f"bench: measuring {number}/{len(names)}: {name}", file=sys.stderr, flush=True)
        sections[section_id(name)] = steps[name]()
    return sections


def _on_embedded_servers(measuring: Run, nodes: LocalNodes, stack: ExitStack) -> Steps:
    urls = [node.url for node in nodes]
    distant = delayed(stack, DELAY, [str(node.port) for node in nodes])
    near, far = "on loopback", f"+{DELAY * 1000} ms RTT"

    def pinned(measure: Callable[..., Section], *arguments: object) -> Section:
        # Pin everything to one core, because waking an idle core can cost more than a round trip.
        with ExitStack() as pinning:
            if can_pin():
                pinning.enter_context(closing(Cores(urls))).pin("together")
            return measure(*arguments)

    return {
        "uncontended lock on loopback": partial(pinned, measuring.uncontended_lock, urls[0], near, 0),
        "uncontended lock": partial(measuring.uncontended_lock, distant[0], far, IDLE_TIME),
        "occasional lock": partial(measuring.occasional_lock, distant[0], far),
        "nested blocks": partial(measuring.nested_blocks, distant[0], far, is_private=True),
        "uncontended RedLock on loopback": partial(pinned, measuring.quorum, urls, near, nodes[-1]),
        "uncontended RedLock": partial(measuring.distant_quorum, distant, far),
        **_contended(measuring, distant, far),
    }


def _on_own_servers(measuring: Run, urls: Sequence[str]) -> Steps:
    where = "on your server"
    steps: Steps = {
        "uncontended lock": partial(measuring.uncontended_lock, urls[0], where, IDLE_TIME),
        "occasional lock": partial(measuring.occasional_lock, urls[0], where),
        "nested blocks": partial(measuring.nested_blocks, urls[0], where),
        "uncontended RedLock": partial(measuring.quorum, urls, "from --nodes"),
        **_contended(measuring, urls, where),
    }
    if len(urls) == 1:
        steps["uncontended RedLock"] = partial(Section, "A RedLock needs several URLs: not run")
        del steps["sales under a RedLock"]
    return steps


def _contended(measuring: Run, urls: Sequence[str], where: str) -> Steps:
    return {
        "wait for a contended lock": partial(measuring.contended_lock, urls[0], where),
        "sales under a lock": partial(measuring.lock_sales, urls[0], where),
        "sales under a RedLock": partial(measuring.quorum_sales, urls, where),
        "sales without a lock": partial(measuring.stock_sales, urls[0], where),
    }


@contextmanager
def _cleaned(urls: Sequence[str], prefix: str) -> Iterator[None]:
    """When the block exits, delete every key whose name contains ``prefix``."""
    try:
        yield
    finally:
        redbolt.close()
        for url in urls:
            with redis.Redis.from_url(url) as client:
                keys = list(client.scan_iter(f"*{prefix}*", 10_000))
                for start in range(0, len(keys), 1000):
                    client.delete(*keys[start : start + 1000])


def _write(json_to: str, top: dict[str, str], sections: dict[str, Section]) -> None:
    figures = [
        {
            "id": name,
            "title": section.title,
            "rows": [asdict(row) | {"verdict": verdict(section, row)} for row in section.rows],
        }
        for name, section in sections.items()
    ]
    text = json.dumps({"head": top, "sections": figures}, indent=1)
    if json_to == "-":
        print(text)
    else:
        Path(json_to).write_text(text + "\n")
