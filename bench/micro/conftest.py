"""Fixtures that run each micro-benchmark on both engines, and on one and five real servers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import redbolt
from redbolt._redis.engine import choose
from redbolt.local import LocalNodes

ENGINES = ("native", "pure")


@pytest.fixture(params=ENGINES)
def engine_kind(request: pytest.FixtureRequest) -> str:
    """Return each engine name in turn. A missing engine is an error."""
    name: str = request.param
    choose(name)
    return name


@pytest.fixture(scope="session")
def _urls() -> Iterator[list[str]]:
    with LocalNodes(5) as nodes:
        yield [node.url for node in nodes]


@pytest.fixture(params=(1, 5), ids=lambda count: f"{count} node{'s' if count > 1 else ''}")
def urls(request: pytest.FixtureRequest, _urls: list[str]) -> list[str]:
    """Return the URLs of one server or of five."""
    return _urls[: request.param]


@pytest.fixture(autouse=True)
def _close() -> Iterator[None]:
    """Close all connections, so that each benchmark opens its own."""
    yield
    redbolt.close()
