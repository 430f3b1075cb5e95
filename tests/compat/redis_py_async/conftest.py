"""Fixtures for the tests of the replacement for redis-py's asyncio lock."""

from __future__ import annotations

import functools

import pytest

from redbolt.compat import redis_py
from tests.compat.redis_py_async.helpers import LockFactory


@pytest.fixture
def compat_lock(engine_kind: str) -> LockFactory:
    return functools.partial(redis_py.AsyncLock, engine=engine_kind)
