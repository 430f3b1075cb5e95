"""Waiters that act as separate processes."""

import pytest

from redbolt._waiting import server_queue
from tests.support.actors import APIS
from tests.support.contenders import Contenders


@pytest.fixture(params=APIS)
def contenders(request, engine_kind, nodes):
    with Contenders(request.param, engine_kind, nodes) as made:
        yield made


def confirm_every(monkeypatch, ms):
    monkeypatch.setattr(server_queue, "BEHIND_MS", (ms, 120_000))


@pytest.fixture(autouse=True)
def lasting_places(monkeypatch):
    """Tests count the tickets. So the place of a holder in this process does not expire on a slow machine."""
    confirm_every(monkeypatch, server_queue.BEHIND_MS[0])


@pytest.fixture
def only_messages(monkeypatch):
    """Nothing but a message wakes a sleeper beside a lock that is held."""
    confirm_every(monkeypatch, 60_000)


@pytest.fixture
def quick_checks(monkeypatch):
    confirm_every(monkeypatch, 40)
