"""A generator that rests after its task has failed gives up its lock."""

from redbolt.asyncio import sql
from tests.asyncio.test_generator_holders import in_loop
from tests.asyncio.test_resting_generators import assert_session_lock_is_given_up, polls  # noqa: F401


@in_loop
async def test_resting_stream_of_a_cancelled_task_gives_up_its_lock(database, polls, caplog):  # noqa: F811
    await assert_session_lock_is_given_up(lambda: sql.Lock(database.url, "chat"), polls, caplog)
