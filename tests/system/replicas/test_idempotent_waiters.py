"""A caller of an idempotent function whose grants are rejected does not count as an unfinished run."""

import asyncio

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import eventually
from tests.support.event_loops import run


@pytest.mark.parametrize(
    "options",
    [{"replicas": 1, "replica_timeout": 0.05}, {"restart_grace": "1d"}],
    ids=["too few replicas", "restart grace"],
)
def test_waiter_whose_grant_is_rejected_does_not_block_the_name(primary, engine_kind, options):
    @redbolt.idempotent(primary.url, "pay:17", engine=engine_kind, **options)
    async def wait():
        raise AssertionError

    pay = redbolt.idempotent(primary.server.url, "pay:17", replicas=0)(lambda: "paid")

    def has_tried_again():
        return sum(argv[:2] == [b"SET", b"pay:17"] for argv in primary.proxy.commands) > 1

    async def main():
        waiter = asyncio.create_task(wait())
        try:
            await asyncio.to_thread(eventually, has_tried_again)
            assert await asyncio.to_thread(pay) == "paid"
        finally:
            waiter.cancel()
            await asyncio.wait([waiter])
            await redbolt.asyncio.close()

    run(main)
