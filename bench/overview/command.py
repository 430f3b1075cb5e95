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
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.delay import start_delay_proxy
from bench.harness.names import section_id
from bench.harness.replication import replicated_server
from bench.harness.report import report_header
from bench.overview.screen import WIDTH, Section, draw, verdict
from bench.overview.sections import OverviewRun
from bench.switch.request_rows import IDLE_TIME
from redbolt.local import LocalNodes

__all__ = ["run"]

ADDED_RTT = 0.0005  # the added round-trip time in seconds
FOOTER = "Shorter is better, except for sales. +RTT: added round-trip time. More: `python -m bench --help`."

Steps = dict[str, Callable[[], Section]]
"""Maps each section's name, as used by progress messages and ``--rows``, to its measuring function."""


def run(
    urls: Sequence[str],
    scale: float,
    selection: re.Pattern[str] | None,
    json_to: str | None,
    argv: Sequence[str],
) -> int:
    """Measure and print the overview.

    If ``urls`` is empty, embedded servers are started. ``scale`` multiplies the measurement time.
    """
    with ExitStack() as stack:
        overview = OverviewRun(f"redbolt-bench:{os.urandom(6).hex()}:", _install_peer(), scale)
        if urls:
            stack.enter_context(_deleting_keys_on_exit(urls, overview.prefix))
            steps = _steps_for_user_servers(overview, urls)
        else:
            nodes = stack.enter_context(LocalNodes(5))
            urls = [node.url for node in nodes]
            stack.callback(redbolt.close)
            steps = _steps_for_embedded_servers(overview, nodes, stack)
        sections = _measure(steps, selection)
        header = report_header(urls, "", "", argv)

    lines = (
        f"redbolt {header['redbolt']}; {header['python']}; {header['servers'].partition(';')[0]}",
        header["machine"],
    )
    draw(
        Console(file=sys.stderr if json_to == "-" else sys.stdout, width=WIDTH),
        lines,
        [*sections.values()],
        FOOTER,
    )
    if json_to:
        _write_json(json_to, header, sections)

    rows = [row for section in sections.values() for row in section.rows]
    if failed := [row for row in rows if row.kind == "ours" and row.value is None]:
        print(
            f"bench: {len(failed)} of redbolt's rows failed; the first error: {failed[0].text}",
            file=sys.stderr,
        )
    return int(bool(failed))


def _install_peer() -> str:
    try:
        return environments.site_packages("python-redis-lock")
    except environments.Unavailable:
        return ""


def _measure(steps: Steps, selection: re.Pattern[str] | None) -> dict[str, Section]:
    """Measure the selected sections, announce each on stderr, and return them by id."""
    names = [name for name in steps if selection is None or selection.search(name)]
    if not names:
        raise environments.Unavailable(f"--rows matches none of the sections: {'; '.join(steps)}")

    sections = {}
    for number, name in enumerate(names, 1):
        print(f"bench: measuring {number}/{len(names)}: {name}", file=sys.stderr, flush=True)
        sections[section_id(name)] = steps[name]()
    return sections


def _steps_for_embedded_servers(overview: OverviewRun, nodes: LocalNodes, stack: ExitStack) -> Steps:
    urls = [node.url for node in nodes]
    delayed_urls = start_delay_proxy(stack, ADDED_RTT, [str(node.port) for node in nodes])
    loopback, with_rtt = "on loopback", f"+{ADDED_RTT * 1000} ms RTT"

    def pinned(measure: Callable[..., Section], *arguments: object) -> Section:
        with _pinned_to_one_core(urls):
            return measure(*arguments)

    return {
        "uncontended lock on loopback": partial(pinned, overview.uncontended_lock, urls[0], loopback, 0),
        "uncontended lock": partial(overview.uncontended_lock, delayed_urls[0], with_rtt, IDLE_TIME),
        "occasional lock": partial(overview.occasional_lock, delayed_urls[0], with_rtt),
        "nested blocks": partial(overview.nested_blocks, delayed_urls[0], with_rtt, is_dedicated_server=True),
        "uncontended RedLock on loopback": partial(
            pinned, overview.uncontended_redlock, urls, loopback, nodes[-1]
        ),
        "uncontended RedLock": partial(overview.redlock_with_rtt, delayed_urls, with_rtt),
        **_contended_lock_steps(overview, delayed_urls[0], with_rtt),
        "lock sales with no added RTT": partial(overview.loopback_lock_sales, urls[0]),
        **_other_sales_steps(overview, delayed_urls, with_rtt),
        **_replica_steps(overview, loopback, with_rtt),
    }


def _replica_steps(overview: OverviewRun, loopback: str, with_rtt: str) -> Steps:
    """Return the sections on a primary with a replica. Each starts its own two servers."""

    def lock_on_loopback() -> Section:
        with (
            replicated_server(client_rtt=0, replica_rtt=0) as server,
            _pinned_to_one_core(server.direct_urls),
        ):
            return overview.replicated_lock(server.url, loopback, idle_time=0)

    def replicated(measure: Callable[[str, str], Section], rtt: float) -> Section:
        with replicated_server(client_rtt=rtt, replica_rtt=rtt) as server:
            return measure(server.url, with_rtt if rtt else loopback)

    idle_lock = partial(overview.replicated_lock, idle_time=IDLE_TIME)
    return {
        "replica: lock on loopback": lock_on_loopback,
        "replica: lock": partial(replicated, idle_lock, ADDED_RTT),
        "replica: transaction on loopback": partial(replicated, overview.replicated_lock_sales, 0),
        "replica: transaction": partial(replicated, overview.replicated_lock_sales, ADDED_RTT),
        "replica: Stock on loopback": partial(replicated, overview.replicated_stock_sales, 0),
        "replica: Stock": partial(replicated, overview.replicated_stock_sales, ADDED_RTT),
    }


@contextmanager
def _pinned_to_one_core(urls: Sequence[str]) -> Iterator[None]:
    """Pin this process and the servers, because waking an idle core can cost more than a round trip."""
    with ExitStack() as pinning:
        if can_pin():
            pinning.enter_context(closing(CpuPinning(urls))).pin("together")
        yield


def _steps_for_user_servers(overview: OverviewRun, urls: Sequence[str]) -> Steps:
    network = "on your server"
    steps: Steps = {
        "uncontended lock": partial(overview.uncontended_lock, urls[0], network, IDLE_TIME),
        "occasional lock": partial(overview.occasional_lock, urls[0], network),
        "nested blocks": partial(overview.nested_blocks, urls[0], network),
        "uncontended RedLock": partial(overview.uncontended_redlock, urls, "from --nodes"),
        **_contended_lock_steps(overview, urls[0], network),
        **_other_sales_steps(overview, urls, network),
    }
    if len(urls) == 1:
        steps["uncontended RedLock"] = partial(Section, "A RedLock needs several URLs: not run")
        del steps["sales under a RedLock"]
    return steps


def _contended_lock_steps(overview: OverviewRun, url: str, network: str) -> Steps:
    return {
        "wait for a contended lock": partial(overview.contended_lock, url, network),
        "sales under a lock": partial(overview.lock_sales, url, network),
    }


def _other_sales_steps(overview: OverviewRun, urls: Sequence[str], network: str) -> Steps:
    return {
        "sales of 1,000 items": partial(overview.catalogue_sales, urls[0], network),
        "sales under a RedLock": partial(overview.redlock_sales, urls, network),
        "sales without a lock": partial(overview.stock_sales, urls[0], network),
    }


@contextmanager
def _deleting_keys_on_exit(urls: Sequence[str], prefix: str) -> Iterator[None]:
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


def _write_json(json_to: str, header: dict[str, str], sections: dict[str, Section]) -> None:
    figures = [
        {
            "id": name,
            "title": section.title,
            "rows": [asdict(row) | {"verdict": verdict(section, row)} for row in section.rows],
        }
        for name, section in sections.items()
    ]
    text = json.dumps({"head": header, "sections": figures}, indent=1)
    if json_to == "-":
        print(text)
    else:
        Path(json_to).write_text(text + "\n")
