"""Releases that get no answer or are cancelled, and multi-locks whose grant expires before it is used."""

import asyncio
import inspect
from contextlib import nullcontext
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, ReleaseUnconfirmed
from redbolt._locks.redis.types import multi_async as multi
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw

pytestmark = pytest.mark.usefixtures("forced_engine")


def make_multi_lock(module, url):
    return module.MultiLock(module.Lock(url, name, node_timeout=LONG_NODE_TIMEOUT) for name in ("a", "b"))


def test_a_multi_lock_whose_reply_is_lost_is_unconfirmed_and_can_be_released_again(proxy, valkey):
    lock = make_multi_lock(redbolt, proxy.url)
    with lock:  # load the scripts into the server
        pass
    assert lock.acquire()

    proxy.drop_reply(then="reset")
    with pytest.raises(ReleaseUnconfirmed):
        lock.release()
    assert raw(valkey, "EXISTS", "a", "b") == 0

    lock.release()


@pytest.mark.parametrize("is_lost", [False, True])
def test_release_on_a_dropped_connection_fails_only_if_another_client_holds_the_lock(
    proxy, valkey, background, is_lost
):
    def hang_up(sent_before):
        try:
            eventually(lambda: proxy.bytes_up > sent_before)
            raw(valkey, "CLIENT", "KILL", "TYPE", "normal")
        finally:
            raw(valkey, "CLIENT", "UNPAUSE")

    lock = redbolt.Lock(proxy.url, "name", node_timeout=LONG_NODE_TIMEOUT)
    with lock:  # warm up, so that the engine detects which release command the server supports
        pass

    with pytest.raises((LockLost, ReleaseUnconfirmed)) if is_lost else nullcontext(), lock:
        if is_lost:
            raw(valkey, "SET", "name", "another holder", "PX", 30_000)
        raw(valkey, "CLIENT", "PAUSE", 30_000, "WRITE")
        hung_up = background.submit(hang_up, proxy.bytes_up)

    hung_up.result()
    assert raw(valkey, "GET", "name") == (b"another holder" if is_lost else None)


@pytest.mark.parametrize("kind", ["Lock", "Locker"])
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("module", [redbolt, redbolt.asyncio], ids=["thread", "task"])
@pytest.mark.every_case
def test_release_that_is_reset_is_unconfirmed_only_if_the_token_was_gone(
    proxy, valkey, background, module, is_lost, kind
):
    """A host that has rebooted resets the connection. Its free key may have had another holder meanwhile."""

    async def result_of(call):
        return await call if inspect.isawaitable(call) else call

    async def acquire():
        if kind == "Locker":
            locker = module.Locker(proxy.url, node_timeout=LONG_NODE_TIMEOUT)
            return partial(locker.release, "name", await result_of(locker.acquire("name", 30)))
        lock = getattr(module, kind)(proxy.url, "name", node_timeout=LONG_NODE_TIMEOUT)
        await result_of(lock.acquire())
        return lock.release

    def reset():
        eventually(lambda: proxy.has_lost_bytes)
        proxy.clear_faults()

    async def main():
        for _ in range(2):  # the engine detects which release command the server supports
            await result_of((await acquire())())
        release = await acquire()
        if is_lost:
            raw(valkey, "DEL", "name")
        proxy.blackhole("up")
        was_reset = background.submit(reset)
        with pytest.raises(ReleaseUnconfirmed) if is_lost else nullcontext():
            await result_of(release())
        was_reset.result()

    asyncio.run(main())
    assert not raw(valkey, "EXISTS", "name")


def test_a_multi_lock_is_not_entered_with_a_grant_that_has_expired(proxy, valkey, clock, monkeypatch):
    run_async, tokens = multi.run_async, []

    def with_stall(steps):
        """Simulate an event loop that stalls for longer than the lease when the first reply arrives."""
        result = None
        try:
            while True:
                result = yield steps.send(result)
                if not tokens:
                    tokens.append(raw(valkey, "GET", "a"))
                    clock(31)
        except StopIteration as end:
            return end.value

    async def enter():
        async with make_multi_lock(redbolt.asyncio, proxy.url) as lock:
            assert lock.held
            assert tokens[0] not in (None, raw(valkey, "GET", "a"))

    monkeypatch.setattr(multi, "run_async", lambda steps, engine: run_async(with_stall(steps), engine))
    asyncio.run(enter())


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_a_release_that_is_cancelled_while_it_waits_for_a_renewal_sends_its_delete(
    proxy, valkey, clock, lock_type
):
    async def cancel_release():
        lock = getattr(redbolt.asyncio, lock_type)(proxy.url, "name", node_timeout=LONG_NODE_TIMEOUT)
        assert await lock.acquire()
        lease = lock.lease
        proxy.hold()
        clock(10.5)
        eventually(lambda: lease.renewal.awaits_quorum)

        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        with pytest.raises(asyncio.CancelledError):
            await lock.release()
        proxy.clear_faults()
        await asyncio.to_thread(eventually, lambda: not raw(valkey, "EXISTS", "name"), 10)

    asyncio.run(cancel_release())
