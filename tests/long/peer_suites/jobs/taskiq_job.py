"""taskiq-redis: a worker claims another worker's pending messages, under a lock that a pipeline created."""

# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import asyncio

from redis.asyncio import Redis
from taskiq import BrokerMessage
from taskiq_redis import RedisStreamBroker


def message(text: str) -> BrokerMessage:
    return BrokerMessage(task_id=text, task_name="greet", message=text.encode(), labels={})


async def test_worker_claims_the_pending_message_of_another_worker(url: str) -> None:
    settings = {"idle_timeout": 1, "unacknowledged_lock_timeout": 10, "xread_count": 1}
    workers = [RedisStreamBroker(url, consumer_name=name, **settings) for name in ("first", "second")]
    for worker in workers:
        await worker.startup()
    first, second = (worker.listen() for worker in workers)
    async with asyncio.timeout(20), Redis.from_url(url) as client:
        await workers[0].kick(message("left"))
        assert (await anext(first)).data == b"left"
        await workers[0].kick(message("new"))
        new = await anext(second)
        assert new.data == b"new"
        await new.ack()
        claimed = await anext(second)
        assert claimed.data == b"left"
        await claimed.ack()
        assert (await client.xpending("taskiq", "taskiq"))["pending"] == 0
        assert not await client.exists("autoclaim:taskiq:taskiq")
    for worker in workers:
        await worker.shutdown()
