"""The keys of a transaction follow the client of its own lock, whichever client has used the server first."""

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._transaction.call import _warn_of_bytes
from tests.support.transactions import in_both


class Tenant(redis.Redis):
    """Puts the name of a tenant before the key of each command."""

    tenant = "shop:"

    def execute_command(self, command, key, *rest, **options):
        return super().execute_command(command, self.tenant + key, *rest, **options)


class OtherTenant(Tenant):
    tenant = "bank:"


@pytest.fixture(autouse=True)
def _no_engine_yet():
    redbolt.close()


def lock_of(data, kind=redis.Redis, name="lock", **settings):
    client = kind(data.server.host, data.server.port, **settings)
    return data.lock(name, url=client, prefix=getattr(client, "tenant", ""))


def module_of(data):
    return redbolt if data.api == "threads" else redbolt.asyncio


async def increment(data, lock, key):
    async with data.block(key, lock=lock) as tx:
        tx[key] = int(tx[key] or 0) + 1


@pytest.mark.parametrize("plain_first", [True, False])
@pytest.mark.parametrize(
    ("settings", "key", "whole", "advice"),
    [
        ({"kind": Tenant}, "stock", b"shop:stock", "puts 'shop:' before .* server: 'shop:stock'"),
        ({"encoding": "latin-1"}, "süß", b"s\xfc\xdf", r"in latin-1, .* b's\\xfc\\xdf'"),
        ({"kind": Tenant, "encoding": "latin-1"}, "süß", b"shop:s\xfc\xdf", r"b'shop:s\\xfc\\xdf'"),
    ],
    ids=["prefix", "encoding", "both"],
)
@in_both
async def test_each_lock_follows_its_own_client(data, plain_first, settings, key, whole, advice):
    if plain_first:
        lock_of(data)
    odd, plain = lock_of(data, **settings), lock_of(data)
    await increment(data, plain, key)
    with pytest.raises(ValueError, match=advice):
        await increment(data, odd, key)
    await increment(data, odd, whole)
    assert [data.ask("GET", key), data.ask("GET", whole)] == [b"1", b"1"]


@in_both
async def test_keys_that_were_checked_for_another_client_are_checked_again(data):
    plain, odd = lock_of(data, name="shop:lock"), lock_of(data, Tenant)
    for _ in range(2):
        async with data.block("stock", lock=plain):
            assert plain.lease.held
            with pytest.raises(ValueError, match="'shop:stock'"):
                odd.transaction("stock")


@in_both
async def test_keys_that_are_only_written_are_checked(data):
    lock_of(data)
    async with data.block(lock=lock_of(data, Tenant)) as tx:
        with pytest.raises(ValueError, match="'shop:stock'"):
            tx["stock"] = 1
        with pytest.raises(ValueError, match="'shop:orders'"):
            tx.run("RPUSH", "orders", 1)
        tx[redbolt.Field("shop:article", "stock")] = 1
    assert data.ask("HGET", "shop:article", "stock") == b"1"


@pytest.mark.parametrize("kinds", [(Tenant, OtherTenant), (OtherTenant, Tenant)])
@in_both
async def test_a_multi_lock_takes_the_keys_of_each_of_its_clients(data, kinds):
    both = module_of(data).MultiLock(*[lock_of(data, kind) for kind in kinds])
    async with data.block("shop:money", "bank:money", lock=both) as tx:
        tx["shop:money"], tx["bank:money"] = 1, 2
    assert data.ask("MGET", "shop:money", "bank:money") == [b"1", b"2"]
    with pytest.raises(ValueError, match="before each key"):
        both.transaction("money")


@in_both
async def test_only_a_client_that_decodes_is_warned_of_bytes(data, caplog):
    _warn_of_bytes.cache_clear()
    decoding, plain = lock_of(data, name="b", decode_responses=True), lock_of(data, name="a")
    await increment(data, plain, "stock")
    assert not caplog.messages
    await increment(data, module_of(data).MultiLock(plain, decoding), "stock")
    assert ["decode=True" in message for message in caplog.messages] == [True]


def test_idempotent_functions_of_two_tenants_have_their_own_results(engine_kind, valkey):
    runs = []

    def charge(order):
        runs.append(order)
        return len(runs)

    shop, bank = [
        redbolt.idempotent(
            kind(valkey.host, valkey.port), "charge:{order}", keep=60, prefix=kind.tenant, engine=engine_kind
        )(charge)
        for kind in (Tenant, OtherTenant)
    ]
    assert [shop(7), bank(7), shop(7), bank(7)] == [1, 2, 1, 2]
