"""Python call budgets of common usages on the native engine, with a new lock object and name each time."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
import redis

import redbolt
import redbolt.asyncio
from tests.support.clients import raw
from tests.support.python_calls import python_calls

pytestmark = [pytest.mark.every_case, pytest.mark.parametrize("engine_kind", ["native"])]


def with_block(make, *arguments, inside=lambda lock: None, **options):
    def usage(name):
        with make(*arguments, name, **options) as lock:
            inside(lock)

    return usage


def acquire_release(client, **options):
    def usage(name):
        lock = redbolt.Lock(client, name)
        assert lock.acquire(**options)
        lock.release()

    return usage


def with_second_live_object(client):
    with redbolt.Lock(client, "kept") as live_lock:
        return lambda name: with_block(redbolt.Lock, client)(live_lock.name)


def refused_acquire(client):
    client.set("taken", "another holder")
    return lambda name: redbolt.Lock(client, "taken").acquire(blocking=False) and pytest.fail("acquired")


def sell(tx):
    tx["stock"] = int(tx["stock"] or 0) - 1


def transaction(client, name):
    return redbolt.Lock(client, name).transaction("stock")


def multi_lock_of_three(servers, name):
    return servers.multi_lock(f"{name}a", f"{name}b", f"{name}c")


USAGES = {
    "url": (4, lambda target: with_block(redbolt.Lock, target.urls[0])),
    "client": (4, lambda target: with_block(redbolt.Lock, target.client)),
    "lock_class": (4, lambda target: with_block(target.client.lock, lock_class=redbolt.Lock)),
    "connect": (5, lambda target: with_block(redbolt.connect(target.client).lock)),
    "max_hold": (4, lambda target: with_block(redbolt.Lock, target.client, max_hold=600)),
    "beside a kept object": (4, lambda target: with_second_live_object(target.client)),
    "RedLock": (4, lambda target: with_block(redbolt.RedLock, target.urls, node_timeout=5)),
    "acquire": (5, lambda target: acquire_release(target.client)),
    "blocking=False": (6, lambda target: acquire_release(target.client, blocking=False)),
    "blocking_timeout": (10, lambda target: acquire_release(target.client, blocking_timeout=3)),
    "refused": (11, lambda target: refused_acquire(target.client)),
    "locked": (9, lambda target: redbolt.locked(target.client, "{name}")(lambda name: None)),
    "skip": (25, lambda target: redbolt.locked(target.client, "{name}", busy="skip")(lambda name: None)),
    "on_lost": (25, lambda target: with_block(redbolt.Lock, target.client, on_lost=print)),
    "lost": (
        25,
        lambda target: with_block(redbolt.Lock, target.client, inside=lambda lock: lock.lost.is_set()),
    ),
    "lease": (
        25,
        lambda target: with_block(redbolt.Lock, target.client, inside=lambda lock: lock.lease.left()),
    ),
    "fence": (
        25,
        lambda target: with_block(redbolt.Lock, target.client, fence=True, inside=lambda lock: lock.fence),
    ),
    "ReentrantLock": (15, lambda target: with_block(redbolt.ReentrantLock, target.client)),
    "FairLock": (15, lambda target: with_block(redbolt.FairLock, target.client)),
    "Semaphore": (25, lambda target: with_block(redbolt.Semaphore, target.client, permits=2)),
    "transaction": (43, lambda target: with_block(transaction, target.client, inside=sell)),
    "update": (44, lambda target: lambda name: redbolt.Lock(target.client, name).update(sell, "stock")),
    "MultiLock": (30, lambda target: with_block(multi_lock_of_three, redbolt.connect(target.client))),
}


@pytest.mark.parametrize("usage_name", USAGES)
@pytest.mark.heavy
def test_sync_usage_stays_within_its_python_call_budget(valkeys, usage_name, monkeypatch):
    # Reset this global flag, which an unconfirmed release in an earlier test may have set.
    monkeypatch.setattr("redbolt._locks.redis.operations.unconfirmed.has_sent_release", False)
    max_calls, make = USAGES[usage_name]
    with redis.Redis.from_url(valkeys[0].url) as client:
        usage, counted = make(SimpleNamespace(client=client, urls=[node.url for node in valkeys])), []
        for number in range(5):  # take the best of five runs, because connecting and finalizers add calls
            with python_calls() as names:
                usage(f"{usage_name}:{number}")
            # This property replaces an attribute of the built-in bound method.
            counted.append([name for name in names if name != "_BoundExit.__self__"])
    fewest = min(counted, key=len)
    assert 0 < len(fewest) <= max_calls, " ".join(fewest)


async def async_with(lock):
    async with lock:
        pass


async def async_acquire_release(lock, **options):
    assert await lock.acquire(**options)
    await lock.release()


@pytest.mark.parametrize(
    ("max_calls", "usage"),
    [(19, async_with), (23, async_acquire_release), (24, partial(async_acquire_release, blocking=False))],
    ids=["with", "acquire", "blocking=False"],
)
def test_asyncio_usage_stays_within_its_python_call_budget(valkey, max_calls, usage):
    url = valkey.url

    async def count(name):
        with python_calls() as names:
            await usage(redbolt.asyncio.Lock(url, name))
        return names

    async def fewest_of_several():
        return min([await count(f"task {usage}:{number}") for number in range(8)], key=len)

    fewest = asyncio.run(fewest_of_several())
    assert 0 < len(fewest) <= max_calls, " ".join(fewest)
    assert not raw(valkey, "KEYS", "*")
