"""A transaction checks its keys against its own lock's client, whichever client used the server first."""

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._base.log import warn_once
from redbolt._redis.clients.key_names import KeyForm, check_data_key
from tests.support.transactions import in_thread_or_task


class TenantClient(redis.Redis):
    """A client that prefixes the key of each command with its tenant's name."""

    tenant = "shop:"

    def execute_command(self, command, key, *rest, **options):
        return super().execute_command(command, self.tenant + key, *rest, **options)


class OtherTenantClient(TenantClient):
    tenant = "bank:"


@pytest.fixture(autouse=True)
def _close_engines():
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
    ("settings", "key", "server_key", "message"),
    [
        ({"kind": TenantClient}, "stock", b"shop:stock", "puts 'shop:' before .* server: 'shop:stock'"),
        ({"encoding": "latin-1"}, "süß", b"s\xfc\xdf", r"in latin-1, .* b's\\xfc\\xdf'"),
        ({"kind": TenantClient, "encoding": "latin-1"}, "süß", b"shop:s\xfc\xdf", r"b'shop:s\\xfc\\xdf'"),
    ],
    ids=["prefix", "encoding", "both"],
)
@in_thread_or_task
async def test_keys_are_checked_against_the_prefix_and_encoding_of_each_client(
    data, plain_first, settings, key, server_key, message
):
    if plain_first:
        lock_of(data)
    custom, plain = lock_of(data, **settings), lock_of(data)
    await increment(data, plain, key)
    with pytest.raises(ValueError, match=message):
        await increment(data, custom, key)
    await increment(data, custom, server_key)
    assert [data.ask("GET", key), data.ask("GET", server_key)] == [b"1", b"1"]


@in_thread_or_task
async def test_keys_that_were_checked_for_another_client_are_checked_again(data):
    plain, custom = lock_of(data, name="shop:lock"), lock_of(data, TenantClient)
    for _ in range(2):
        async with data.block("stock", lock=plain):
            assert plain.lease.held
            with pytest.raises(ValueError, match="'shop:stock'"):
                custom.transaction("stock")


@in_thread_or_task
async def test_keys_that_are_only_written_are_checked(data):
    lock_of(data)
    async with data.block(lock=lock_of(data, TenantClient)) as tx:
        with pytest.raises(ValueError, match="'shop:stock'"):
            tx["stock"] = 1
        with pytest.raises(ValueError, match="'shop:orders'"):
            tx.run("RPUSH", "orders", 1)
        tx[redbolt.Field("shop:article", "stock")] = 1
    assert data.ask("HGET", "shop:article", "stock") == b"1"


@pytest.mark.parametrize("kind", [redbolt.Field, redbolt.Member])
@in_thread_or_task
async def test_fields_and_members_are_checked_against_the_encoding(data, kind):
    custom = lock_of(data, TenantClient, encoding="latin-1")
    with pytest.raises(ValueError, match=r"in latin-1, .* b's\\xfc\\xdf'"):
        custom.transaction(kind("shop:all", "süß"))
    for lock, name in (
        (custom, b"s\xfc\xdf"),
        (custom, "plain"),
        (custom, "€"),
        (lock_of(data, TenantClient), "süß"),
    ):
        async with data.block(lock=lock) as tx:
            tx[kind("shop:all", name)] = kind is redbolt.Member or 1
    stored = data.ask("HKEYS" if kind is redbolt.Field else "SMEMBERS", "shop:all")
    assert set(stored) == {b"s\xfc\xdf", b"plain", "€".encode(), "süß".encode()}


@in_thread_or_task
async def test_the_keys_of_commands_are_checked_against_the_encoding(data):
    async with data.block(lock=lock_of(data, encoding="latin-1")) as tx:
        for command in (("SET", "größe", 1), ("SET größe 1",), ("MSET", "a", 1, "größe", 2)):
            with pytest.raises(ValueError, match=r"in latin-1, .* b'gr\\xf6\\xdfe'"):
                tx.run(*command)
        tx.run("SET", b"gr\xf6\xdfe", 1)
        tx.run("SET", "größe".encode(), "größe")
    assert data.ask("MGET", b"gr\xf6\xdfe", "größe", "a") == [b"1", "größe".encode(), None]


def test_key_must_include_the_suffix_that_the_client_adds():
    # Test the check directly, since locks refuse a client that adds a suffix.
    forms = [KeyForm(before=b"shop:", after=b":v2")]
    check_data_key(forms, "shop:stock:v2")
    with pytest.raises(ValueError, match=r"'shop:' before and ':v2' after .* server: 'shop:stock:v2'"):
        check_data_key(forms, "shop:stock")


@pytest.mark.parametrize("grace", [None, 60])
@pytest.mark.parametrize("kind", [redbolt.Lock, redbolt.Locker])
def test_nodes_attribute_has_the_settings_of_the_locks_own_client(kind, grace):
    name = ["name"] if kind is redbolt.Lock else []
    custom = kind(TenantClient("a", socket_timeout=3), *name, prefix="shop:", restart_grace=grace)
    plain = kind("redis://a", *name, restart_grace=grace)
    assert [(node.socket_timeout, node.restart_grace) for node in plain.nodes] == [(None, grace)]
    redbolt.Lock(plain.nodes[0], "other")
    with pytest.raises(ValueError, match="give the lock prefix='shop:'"):
        redbolt.Lock(custom.nodes[0], "other")


@pytest.mark.parametrize("kinds", [(TenantClient, OtherTenantClient), (OtherTenantClient, TenantClient)])
@in_thread_or_task
async def test_multi_lock_transaction_accepts_the_key_prefix_of_any_members_client(data, kinds):
    both = module_of(data).MultiLock(*[lock_of(data, kind) for kind in kinds])
    async with data.block("shop:money", "bank:money", lock=both) as tx:
        tx["shop:money"], tx["bank:money"] = 1, 2
    assert data.ask("MGET", "shop:money", "bank:money") == [b"1", b"2"]
    with pytest.raises(ValueError, match="before each key"):
        both.transaction("money")


@in_thread_or_task
async def test_bytes_warning_is_logged_only_for_a_decoding_client(data, caplog):
    warn_once.cache_clear()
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
        for kind in (TenantClient, OtherTenantClient)
    ]
    assert [shop(7), bank(7), shop(7), bank(7)] == [1, 2, 1, 2]
