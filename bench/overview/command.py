"""Runs the overview on embedded servers, or on those of the user."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from pathlib import Path

import redis
from rich.console import Console
from rich.progress import Progress

import redbolt
from bench.harness import environments
from bench.harness.cores import Cores, can_pin
from bench.harness.delay import delayed
from bench.harness.report import head
from bench.overview.screen import WIDTH, Section, draw, verdict
from bench.overview.sections import Run
from bench.switch.requests import WORK
from redbolt.local import LocalNodes

__all__ = ["run"]

DELAY = 0.0005  # seconds
FOOT = "Short bars are better, except for sales. `python -m bench --help` lists the detailed tables."


def run(urls: Sequence[str], scale: float, json_to: str | None, argv: Sequence[str]) -> int:
    """Measure and print the overview. Without ``urls`` it starts servers. ``scale`` stretches each slice."""
    errors = Console(stderr=True)
    with ExitStack() as stack:
        progress = stack.enter_context(
            Progress(console=errors, transient=True, disable=not errors.is_terminal, refresh_per_second=2)
        )
        task = progress.add_task("measuring", total=Run.steps(len(urls)))
        measuring = Run(
            f"redbolt-bench:{os.urandom(6).hex()}:", _peer(), scale, lambda: progress.advance(task)
        )

        if urls:
            stack.enter_context(_cleaned(urls, measuring.prefix))
            sections = _on_own_servers(measuring, urls)
        else:
            nodes = stack.enter_context(LocalNodes(5))
            urls = [node.url for node in nodes]
            stack.callback(redbolt.close)
            sections = _on_embedded_servers(measuring, nodes, stack)
        top = head(urls, "", "", argv)

    lines = f"redbolt {top['redbolt']}; {top['python']}; {top['servers'].partition(';')[0]}", top["machine"]
    draw(Console(file=sys.stderr if json_to == "-" else sys.stdout, width=WIDTH), lines, sections, FOOT)
    if json_to:
        _write(json_to, top, sections)
    return 0


def _peer() -> str:
    try:
        return environments.site_packages("python-redis-lock")
    except environments.Unavailable:
        return ""


def _on_embedded_servers(measuring: Run, nodes: LocalNodes, stack: ExitStack) -> list[Section]:
    urls = [node.url for node in nodes]
    distant = delayed(stack, DELAY, [str(node.port) for node in nodes])
    away = f"{DELAY * 1000} ms away"

    with ExitStack() as pinned:  # waking an idle core can cost more than a round trip
        if can_pin():
            pinned.enter_context(closing(Cores(urls))).pin("together")
        near = measuring.free_lock(urls[0], "on loopback", 0)
        quorum = measuring.quorum(urls, nodes[-1])
    quorum.title += ", on loopback"
    return [
        near,
        measuring.free_lock(distant[0], away, WORK),
        measuring.occasional_lock(distant[0], away),
        quorum,
        measuring.distant_quorum(distant, away),
        measuring.busy_lock(distant[0], away),
        measuring.sales(distant[0], away),
    ]


def _on_own_servers(measuring: Run, urls: Sequence[str]) -> list[Section]:
    where = "on your server"
    free = measuring.free_lock(urls[0], where, WORK)
    occasional = measuring.occasional_lock(urls[0], where)
    quorum = (
        measuring.quorum(urls, None) if len(urls) > 1 else Section("A RedLock needs several URLs: not run")
    )
    return [free, occasional, quorum, measuring.busy_lock(urls[0], where), measuring.sales(urls[0], where)]


@contextmanager
def _cleaned(urls: Sequence[str], prefix: str) -> Iterator[None]:
    """Afterwards, delete each key that has the prefix anywhere in its name."""
    try:
        yield
    finally:
        redbolt.close()
        for url in urls:
            with redis.Redis.from_url(url) as client:
                keys = list(client.scan_iter(f"*{prefix}*", 10_000))
                for start in range(0, len(keys), 1000):
                    client.delete(*keys[start : start + 1000])


def _write(json_to: str, top: dict[str, str], sections: Sequence[Section]) -> None:
    figures = [
        {
            "title": section.title,
            "rows": [asdict(row) | {"verdict": verdict(section, row)} for row in section.rows],
        }
        for section in sections
    ]
    text = json.dumps({"head": top, "sections": figures}, indent=1)
    if json_to == "-":
        print(text)
    else:
        Path(json_to).write_text(text + "\n")
