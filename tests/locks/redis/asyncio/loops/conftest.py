"""Fixtures for the tests of event loops."""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterator

import pytest

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNodes
from tests.support.proxy import FaultProxy


@pytest.fixture(
    params=[("asyncio", 1), ("asyncio", 5), ("uvloop", 1)], ids=["Lock", "RedLock", "Lock-uvloop"]
)
def loop_and_node_count(request: pytest.FixtureRequest) -> tuple[str, int]:
    """The event loop implementation, and the number of servers."""
    loop_and_node_count: tuple[str, int] = request.param
    return loop_and_node_count


@pytest.fixture
def loop_kind(loop_and_node_count: tuple[str, int]) -> str:
    return loop_and_node_count[0]


@pytest.fixture
def urls(loop_and_node_count: tuple[str, int], valkeys: LocalNodes) -> list[str]:
    return [node.url for node in valkeys][: loop_and_node_count[1]]


@pytest.fixture
def slow_urls(urls: list[str], valkeys: LocalNodes) -> Iterator[list[str]]:
    """The same servers, with a round trip of 20 ms."""
    proxies = [FaultProxy(node) for node in list(valkeys)[: len(urls)]]
    for proxy in proxies:
        proxy.delay(0.01, 0.01)
    yield [proxy.url for proxy in proxies]
    redbolt.close()
    for proxy in proxies:
        proxy.close()


@pytest.fixture(autouse=True)
def _no_warnings_logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Check that neither asyncio nor the library logs a warning."""
    with caplog.at_level(logging.WARNING):
        yield
        gc.collect()
    messages = [record.getMessage() for when in ("setup", "call") for record in caplog.get_records(when)]
    assert not messages, messages
