"""At a plain address, the first WAIT finds out whether a proxy hangs up on the command."""

import asyncio
import threading

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import raw
from tests.system.replicas.calls import LEASE


@pytest.mark.parametrize("hangs_up", [True, False])
def test_calls_that_a_loop_begins_during_its_first_wait_succeed(primary, replica, forced_engine, hangs_up):
    has_wait_arrived = threading.Event()
    have_calls_begun = threading.Event()

    def delay_wait():
        has_wait_arrived.set()
        have_calls_begun.wait(10)

    async def main():
        semaphore = redbolt.asyncio.PlainSemaphore(primary.url, "name", node_timeout=20)
        calls = [asyncio.create_task(semaphore.release())]
        assert await asyncio.to_thread(has_wait_arrived.wait, 10)

        calls += [asyncio.create_task(semaphore.release()) for _ in range(9)]
        for _ in range(5):  # the tasks start, and the loop sends what it may
            await asyncio.sleep(0)
        have_calls_begun.set()
        try:
            await asyncio.gather(*calls)
        finally:
            await redbolt.asyncio.close()

    primary.proxy.on_wait = delay_wait
    primary.proxy.hangs_up_on_wait = hangs_up
    asyncio.run(main())
    assert raw(primary.server if hangs_up else replica.server, "GET", "name") == b"10"


def test_disconnect_during_a_blocked_wait_is_not_taken_for_a_proxy(primary, replica, new):
    def hang_up_if_wait_blocks():
        primary.proxy.hangs_up_on_wait = primary.proxy.waits[-1] > 0

    replica.hold()
    primary.proxy.on_wait = hang_up_if_wait_blocks
    with pytest.raises(redbolt.NodesUnavailable):
        new("Lock", "first", LEASE).acquire(blocking=False)

    primary.proxy.hangs_up_on_wait = False
    lock = new("Lock", "second", LEASE)
    with primary.expect_wait(replica):
        assert lock.acquire(blocking=False)
    lock.release()
