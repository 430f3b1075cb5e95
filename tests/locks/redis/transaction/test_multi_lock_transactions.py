"""Transactions of a `MultiLock`: a cart is deducted whole or not at all."""

import asyncio
import random

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, LockTimeout
from redbolt.local import LocalCluster
from tests.support.event_loops import awaited
from tests.support.requests import InBackground
from tests.support.transactions import Block, in_thread_or_task, wait_until_lock_free

CART = ("chair", "table", "lamp", "coupon")


def multi_lock(data, *locks):
    return (redbolt if data.api == "threads" else redbolt.asyncio).MultiLock(*locks)


@pytest.fixture(params=["with", "update"])
def check_out(request, data):
    """Return a function that deducts one of each item, with ``transaction`` or with ``update``."""
    data.ask("MSET", *[word for name in CART for word in (name, 100)])

    async def check_out(cart, then=lambda: None, **options):
        def deduct(tx):
            for name in cart:
                if int(tx[name]) < 1:
                    raise LookupError(name)
                tx[name] = int(tx[name]) - 1
            then()

        locks = multi_lock(data, *[data.lock(f"lock:{name}", None) for name in cart])
        if request.param == "update":
            await awaited(locks.update(deduct, cart, **options))
        else:
            async with Block(locks.transaction(cart, **options)) as tx:
                deduct(tx)

    yield check_out
    for name in CART:
        wait_until_lock_free(data.server, f"lock:{name}")


@in_thread_or_task
async def test_multi_lock_transaction_writes_all_keys_or_none(data, check_out):
    data.ask("SET", "coupon", 1)
    with pytest.raises(LockLost):
        await check_out(CART, lambda: data.ask("DEL", "lock:table"))
    await check_out(CART)
    with pytest.raises(LookupError):
        await check_out(CART)
    data.ask("HSET", "lock:table", "another", 1)
    with pytest.raises(LockTimeout):
        await check_out(CART[:3], blocking=False)
    data.ask("DEL", "lock:table")
    assert data.ask("MGET", *CART) == [b"99", b"99", b"99", b"0"]


def test_concurrent_overlapping_carts_lose_no_update(data, check_out):
    rng = random.Random(1)
    carts = [rng.sample(CART, rng.randint(1, 3)) for _ in range(48)]

    async def customer(number):
        for cart in carts[number::6]:
            await check_out(cart)

    async def in_tasks():
        await asyncio.gather(*map(customer, range(6)))

    if data.api == "tasks":
        asyncio.run(in_tasks())
    else:
        for thread in [
            InBackground(lambda number=number: asyncio.run(customer(number))) for number in range(6)
        ]:
            thread.result(30)
    assert data.ask("MGET", *CART) == [b"%d" % (100 - sum(name in cart for cart in carts)) for name in CART]


@in_thread_or_task
async def test_multi_lock_update_raises_if_the_caller_holds_a_member(data):
    lock = data.lock()
    async with Block(lock):
        with pytest.raises(LockError, match="this caller already holds"):
            await awaited(multi_lock(data, lock, data.lock("other")).update(print))
        assert lock.held


def test_multi_lock_transaction_rejects_several_servers_and_unsupported_locks(data, valkeys):
    module = redbolt if data.api == "threads" else redbolt.asyncio
    for other, error, text in [
        (data.lock("other", url=valkeys[1].url), ValueError, "on one server"),
        (module.FairLock(data.url, "other"), TypeError, "FairLock has no transactions"),
        (module.RedLock([node.url for node in valkeys], "other"), TypeError, "RedLock has no transactions"),
    ]:
        with pytest.raises(error, match=text):
            multi_lock(data, data.lock(), other).transaction("key")
    with pytest.raises(ValueError, match="the key of the lock itself"):
        multi_lock(data, data.lock("a"), data.lock("b")).update(print, "b")


@pytest.mark.slow
def test_multi_lock_transaction_in_a_cluster_needs_a_single_slot(engine_kind):
    with LocalCluster(replicas=0) as cluster:
        servers = redbolt.connect(cluster.url, engine=engine_kind)
        with pytest.raises(ValueError, match="in one slot"):
            servers.multi_lock("{a}:1", "{b}:2").transaction()
        with servers.multi_lock("{a}:1", "{a}:2").transaction() as tx:
            tx["{a}:stock"] = 1
        assert servers.multi_lock("{a}:1", "{a}:2").update(lambda tx: tx["{a}:stock"], "{a}:stock") == b"1"
