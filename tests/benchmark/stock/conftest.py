"""Fixtures for the tests of the stock benchmark."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from bench.stock.run import Place
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with LocalNodes(1) as nodes:
        yield nodes[0]


@pytest.fixture
def place(node: LocalNode) -> Place:
    return Place([node.url], contenders=4, processes=2, work=40, seconds=60 * SLACK)
