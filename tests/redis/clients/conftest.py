"""Fixtures for the tests of clients."""

from typing import Any

import pytest
import redis
import redis.asyncio
import valkey
import valkey.asyncio

CLIENTS: dict[str, Any] = {
    "redis-py": redis.Redis,
    "valkey-py": valkey.Valkey,
    "redis-py's asyncio": redis.asyncio.Redis,
    "valkey-py's asyncio": valkey.asyncio.Valkey,
}


@pytest.fixture(params=CLIENTS)
def client_class(request: pytest.FixtureRequest) -> Any:
    """The sync and the asyncio client class of each library."""
    return CLIENTS[request.param]


@pytest.fixture
def patient_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a lookup hear every sentinel that answers, however slow the machine is."""
    monkeypatch.setattr("redbolt._redis.clients.sentinel._REPLY_GRACE_PERIOD", 30)
