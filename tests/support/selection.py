"""A pytest plugin that splits the suite in two: ``--quick`` for `make test`, ``--rest`` for all other cases.

A quick run has one case of each test function for each engine. A hash of the cases' names picks the other
parameters, so they vary from function to function and every run is the same.
"""

from __future__ import annotations

import gc
import hashlib
from collections import defaultdict
from collections.abc import Generator

import pytest

LEFT_OUT = ("slow", "timing", "peers")
SERVER_FIXTURES = {"server", "valkeys"}
PEER_FIXTURES = {"_npm", "java_peer"}
SLOW = 1.0  # seconds


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="run one case of each fast test for each engine")
    parser.addoption("--rest", action="store_true", help="run the cases that --quick leaves out")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.quick and config.option.rest:
        raise pytest.UsageError("--quick and --rest exclude each other; leave both out to run every case")


def pytest_itemcollected(item: pytest.Function) -> None:
    if not PEER_FIXTURES.isdisjoint(item.fixturenames):
        item.add_marker("peers")
    if item.nodeid.startswith("tests/benchmark/"):
        item.add_marker("slow")


def _quick_cases(items: list[pytest.Function]) -> set[pytest.Function]:
    chosen = set()
    candidates = defaultdict(list)
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        engine = item.callspec.params.get("engine_kind") if hasattr(item, "callspec") else None
        if "every_case" in markers:
            chosen.add(item)
        elif not markers.isdisjoint(LEFT_OUT):
            continue
        elif engine is None and SERVER_FIXTURES.isdisjoint(item.fixturenames):
            chosen.add(item)  # a table that needs neither an engine nor a server is cheap
        else:
            candidates[item.parent, item.originalname, str(engine)].append(item)
    return chosen | {min(cases, key=_hash) for cases in candidates.values()}


def _hash(item: pytest.Item) -> bytes:
    return hashlib.sha256(item.name.encode()).digest()


@pytest.hookimpl(tryfirst=True)  # before -k and -m, which must not change the choice
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if config.option.quick or config.option.rest:
        quick = _quick_cases(items)
        kept = quick if config.option.quick else set(items) - quick
        config.hook.pytest_deselected(items=[item for item in items if item not in kept])
        items[:] = [item for item in items if item in kept]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """List the cases that slow a quick run down. Set-up does not count, since it may start shared servers."""
    if not config.option.quick:
        return
    seconds: dict[str, float] = defaultdict(float)
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports(""):
        if report.when != "setup" and "every_case" not in report.keywords:
            seconds[report.nodeid] += report.duration
    slow = sorted(((took, case) for case, took in seconds.items() if took > SLOW), reverse=True)
    if slow:
        terminalreporter.section("over a second, but not marked slow")
        for took, case in slow:
            terminalreporter.line(f"{took:5.1f} s  {case}")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect without the garbage collector, which would scan the thousands of cases again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
