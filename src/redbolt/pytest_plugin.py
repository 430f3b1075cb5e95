"""pytest fixtures, enabled by ``pytest_plugins = ["redbolt.pytest_plugin"]``: servers, and lost locks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from redbolt.local import LocalNode, LocalNodes, isolated_locks

if TYPE_CHECKING:
    from redbolt._lock_losses import LockLosses

__all__ = ["lock_losses", "redbolt_isolated", "redbolt_node", "redbolt_nodes"]


@pytest.fixture
def redbolt_isolated() -> Iterator[LocalNode]:
    """An empty server that all Redis locks of the process use; see `redbolt.local.isolated_locks`."""
    with isolated_locks() as node:
        yield node


@pytest.fixture
def redbolt_node() -> Iterator[LocalNode]:
    """One empty throwaway server for one test."""
    with LocalNodes() as nodes:
        yield nodes[0]


@pytest.fixture
def redbolt_nodes() -> Iterator[LocalNodes]:
    """Five empty throwaway servers for one test."""
    with LocalNodes(5) as nodes:
        yield nodes


@pytest.fixture
def lock_losses() -> LockLosses:
    """Finds what your code writes after it has lost its lock.

        def test_selling(lock_losses, redbolt_node):
            lock_losses(lambda: sell(redbolt_node.url, "chair"))

    The code runs once for each of its lines under a lock, and the lock is lost at that line, as if the
    process had been paused there for too long. The test fails if something is written after that, and names
    the lines. It also fails if a lock cannot be taken away, for example because a server does not answer.
    """
    from redbolt._lock_losses import LockLosses

    return LockLosses()
