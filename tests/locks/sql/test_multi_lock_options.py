"""A MultiLock in a database follows the options of its locks."""

import asyncio
import os

import pytest

import redbolt.asyncio.sql
import redbolt.sql
from redbolt import LockTimeout


def test_multi_lock_of_non_blocking_locks_fails_fast_and_names_the_holder(database, api, background):
    module = redbolt.sql if api == "threads" else redbolt.asyncio.sql
    both = module.MultiLock(module.Lock(database.url, name, blocking=False) for name in "ab")

    async def in_task():
        async with both:
            pass

    enter = both.__enter__ if api == "threads" else lambda: asyncio.run(in_task())
    with (
        redbolt.sql.Lock(database.url, "b"),
        pytest.raises(LockTimeout, match="timed out waiting for lock 'b'") as caught,
    ):
        background.submit(enter).result(20)
    assert caught.value.lock_name == "b"
    assert str(os.getpid()) in str(caught.value)
