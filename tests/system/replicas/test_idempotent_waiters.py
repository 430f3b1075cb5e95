"""A caller of an idempotent function whose grants are rejected does not count as an unfinished run."""

import asyncio
import threading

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


def test_cancelled_caller_deletes_its_note_before_it_frees_the_lock(primary, replica, engine_kind):
    note = b"redbolt_commit:{pay:17}:keep"

    @redbolt.idempotent(primary.url, "pay:17", engine=engine_kind, replicas=1, node_timeout=20)
    async def pay():
        raise AssertionError

    async def main():
        task = asyncio.create_task(pay())
        loop = asyncio.get_running_loop()
        cancelled = threading.Event()

        def cancel():
            task.cancel()
            cancelled.set()

        def cancel_once_noted():
            if not cancelled.is_set() and any(
                argv[0].startswith(b"EVAL") and {b"pay:17", note} <= set(argv)
                for argv in primary.proxy.commands
            ):
                loop.call_soon_threadsafe(cancel)
                cancelled.wait()

        primary.proxy.on_wait = cancel_once_noted
        await asyncio.wait([task])
        assert task.cancelled()
        await asyncio.to_thread(eventually, lambda: not primary.ask("EXISTS", "pay:17", note))
        await redbolt.asyncio.close()

    run(main)
    keys = [argv[3] for argv in primary.proxy.commands if argv[0].startswith(b"EVAL") and argv[2] == b"1"]
    assert next(key for key in keys if key in (note, b"pay:17")) == note
