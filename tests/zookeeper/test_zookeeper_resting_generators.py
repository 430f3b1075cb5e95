"""A generator that rests after its task has failed gives up its lock."""

import pytest

from redbolt.asyncio import zookeeper
from tests.asyncio.test_generator_holders import in_loop
from tests.asyncio.test_resting_generators import assert_session_lock_is_given_up, polls  # noqa: F401
from tests.zookeeper.test_zookeeper_redis_parity import url  # noqa: F401

pytestmark = pytest.mark.peers


@in_loop
async def test_resting_stream_of_a_cancelled_task_gives_up_its_lock(url, polls, caplog):  # noqa: F811
    await assert_session_lock_is_given_up(lambda: zookeeper.Lock(url, "chat"), polls, caplog)
