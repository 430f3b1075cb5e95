"""How many Python calls each usual line takes on the native engine, with a new object and name each time."""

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


def block(make, *arguments, inside=lambda lock: None, **options):
    def line(name):
        with make(*arguments, name, **options) as lock:
            inside(lock)

    return line


def calls(client, **how):
    def line(name):
        lock = redbolt.Lock(client, name)
        assert lock.acquire(**how)
        lock.release()

    return line


def beside_a_kept_object(client):
    with redbolt.Lock(client, "kept") as kept:
        return lambda name: block(redbolt.Lock, client)(kept.name)


def refused(client):
    client.set("taken", "another holder")
    return lambda name: redbolt.Lock(client, "taken").acquire(blocking=False) and pytest.fail("acquired")


def sell(tx):
    tx["stock"] = int(tx["stock"] or 0) - 1


def transaction(client, name):
    return redbolt.Lock(client, name).transaction("stock")


def three(servers, name):
    return servers.multi_lock(f"{name}a", f"{name}b", f"{name}c")


LINES = {
    "url": (4, lambda to: block(redbolt.Lock, to.urls[0])),
    "client": (4, lambda to: block(redbolt.Lock, to.client)),
    "lock_class": (4, lambda to: block(to.client.lock, lock_class=redbolt.Lock)),
    "connect": (5, lambda to: block(redbolt.connect(to.client).lock)),
    "max_hold": (4, lambda to: block(redbolt.Lock, to.client, max_hold=600)),
    "beside a kept object": (4, lambda to: beside_a_kept_object(to.client)),
    "RedLock": (4, lambda to: block(redbolt.RedLock, to.urls, node_timeout=5)),
    "acquire": (5, lambda to: calls(to.client)),
    "blocking=False": (6, lambda to: calls(to.client, blocking=False)),
    "blocking_timeout": (10, lambda to: calls(to.client, blocking_timeout=3)),
    "refused": (11, lambda to: refused(to.client)),
    "locked": (9, lambda to: redbolt.locked(to.client, "{name}")(lambda name: None)),
    "skip": (25, lambda to: redbolt.locked(to.client, "{name}", busy="skip")(lambda name: None)),
    "on_lost": (25, lambda to: block(redbolt.Lock, to.client, on_lost=print)),
    "lost": (25, lambda to: block(redbolt.Lock, to.client, inside=lambda lock: lock.lost.is_set())),
    "lease": (25, lambda to: block(redbolt.Lock, to.client, inside=lambda lock: lock.lease.left())),
    "fence": (25, lambda to: block(redbolt.Lock, to.client, fence=True, inside=lambda lock: lock.fence)),
    "ReentrantLock": (15, lambda to: block(redbolt.ReentrantLock, to.client)),
    "FairLock": (15, lambda to: block(redbolt.FairLock, to.client)),
    "Semaphore": (25, lambda to: block(redbolt.Semaphore, to.client, permits=2)),
    "transaction": (43, lambda to: block(transaction, to.client, inside=sell)),
    "update": (44, lambda to: lambda name: redbolt.Lock(to.client, name).update(sell, "stock")),
    "MultiLock": (30, lambda to: block(three, redbolt.connect(to.client))),
}


@pytest.mark.parametrize("way", LINES)
def test_a_line_of_a_thread(valkeys, way, monkeypatch):
    monkeypatch.setattr("redbolt._operations.unconfirmed.has_sent_release", False)  # by an earlier test
    most, make = LINES[way]
    with redis.Redis.from_url(valkeys[0].url) as client:
        line, counted = make(SimpleNamespace(client=client, urls=[node.url for node in valkeys])), []
        for number in range(5):  # the first ones connect, and a finalizer may run in any of them
            with python_calls() as names:
                line(f"{way}:{number}")
            counted.append(names)
    fewest = min(counted, key=len)
    assert 0 < len(fewest) <= most, " ".join(fewest)


async def async_with(lock):
    async with lock:
        pass


async def async_calls(lock, **how):
    assert await lock.acquire(**how)
    await lock.release()


@pytest.mark.parametrize(
    ("most", "line"),
    [(19, async_with), (23, async_calls), (24, partial(async_calls, blocking=False))],
    ids=["with", "acquire", "blocking=False"],
)
def test_a_line_of_a_task(valkey, most, line):
    url = valkey.url

    async def count(name):
        with python_calls() as names:
            await line(redbolt.asyncio.Lock(url, name))
        return names

    async def fewest_of_several():
        return min([await count(f"task {line}:{number}") for number in range(8)], key=len)

    fewest = asyncio.run(fewest_of_several())
    assert 0 < len(fewest) <= most, " ".join(fewest)
    assert not raw(valkey, "KEYS", "*")
