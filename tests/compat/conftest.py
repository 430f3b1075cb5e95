"""Fixtures for all tests of redis-py's locks."""

import pytest

from redbolt.compat.redis_py import AsyncLock, Lock


@pytest.fixture(autouse=True)
def _unregistered_scripts(monkeypatch):
    """A class keeps the scripts of its first client, which in an earlier test may have been valkey-py's."""
    for kind in (Lock, AsyncLock):
        for name in ("lua_release", "lua_extend", "lua_reacquire"):
            monkeypatch.setattr(kind, name, None)
