"""Fixtures for the server-side queue tests, whose contenders act as separate processes."""

import pytest

from redbolt._locks.redis.waiting import server_queue
from tests.support.actors import APIS
from tests.support.contenders import Contenders


@pytest.fixture(params=APIS)
def contenders(request, engine_kind, nodes):
    with Contenders(request.param, engine_kind, nodes) as created:
        yield created


def confirm_every(monkeypatch, ms):
    monkeypatch.setattr(server_queue, "BEHIND_MS", (ms, 120_000))


@pytest.fixture(autouse=True)
def long_lived_entries(monkeypatch):
    """Keep a local holder's queue entry from expiring on a slow machine, because tests count the tickets."""
    confirm_every(monkeypatch, server_queue.BEHIND_MS[0])


@pytest.fixture
def notifications_only(monkeypatch):
    """Make waiters confirm their queue entries only once a minute, so that only notifications wake them."""
    confirm_every(monkeypatch, 60_000)


@pytest.fixture
def frequent_confirmations(monkeypatch):
    confirm_every(monkeypatch, 40)
