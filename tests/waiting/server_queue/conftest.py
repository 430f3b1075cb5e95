"""Waiters that act as separate processes."""

import pytest

from redbolt._waiting import server_queue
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
    """Make confirmations so rare that only a notification wakes a waiter while the lock is held."""
    confirm_every(monkeypatch, 60_000)


@pytest.fixture
def frequent_confirmations(monkeypatch):
    confirm_every(monkeypatch, 40)
