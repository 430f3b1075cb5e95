"""Fixtures for the tests of the replacement for redis-py's asyncio lock."""

from __future__ import annotations

import functools

import pytest

from redbolt.compat import redis_py
from tests.compat.redis_py_async.helpers import Make


@pytest.fixture
def ours(engine_kind: str) -> Make:
    return functools.partial(redis_py.AsyncLock, engine=engine_kind)
