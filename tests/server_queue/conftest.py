"""Waiters that act as separate processes."""

import pytest

from redbolt._waiting import server_queue
from tests.support.actors import WAYS
from tests.support.rivals import Rivals


@pytest.fixture(params=WAYS)
def rivals(request, engine_kind, nodes):
    with Rivals(request.param, engine_kind, nodes) as made:
        yield made


@pytest.fixture
def only_messages(monkeypatch):
    """Nothing but a message wakes a sleeper, and no release leaves the lock free for other clients."""
    monkeypatch.setattr(server_queue, "_CHECK_NS", 60 * 10**9)
    monkeypatch.setattr(server_queue, "_FREE_SHARE", 0)


@pytest.fixture
def quick_checks(monkeypatch):
    monkeypatch.setattr(server_queue, "_CHECK_NS", 40_000_000)
