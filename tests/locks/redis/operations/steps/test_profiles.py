"""With a new lock object for each use, shared profiles neither go stale nor accumulate."""

import copy
import gc
import pickle
import sys
import weakref
from functools import partial

import pytest
import redis

import redbolt
from redbolt._locks.redis.profile import profile
from redbolt._locks.redis.waiting import lock_registry
from redbolt._redis.clients.node import as_node
from tests.support.clients import eventually, raw


def test_busy_skip_does_not_query_the_holder(valkey):
    raw(valkey, "SET", "skipped", "theirs")
    raw(valkey, "CONFIG", "RESETSTAT")
    assert redbolt.locked(valkey.url, "skipped", busy="skip", otherwise=7)(lambda: 1)() == 7
    assert "cmdstat_get" not in raw(valkey, "INFO", "commandstats")


def test_changed_settings_of_a_client_apply_to_the_next_lock(valkeys):
    client = redis.Redis.from_url(valkeys[0].url)
    for node in (valkeys[0], valkeys[0], valkeys[1], valkeys[1]):
        client.connection_pool.connection_kwargs["port"] = node.port
        with redbolt.Lock(client, "name"):
            assert raw(node, "EXISTS", "name")


def test_cluster_clients_node_is_cached_until_its_settings_change(valkey):
    client = redis.asyncio.RedisCluster(valkey.host, valkey.port)
    assert as_node(client) is as_node(client)
    for server in client.nodes_manager.startup_nodes.values():
        server.connection_kwargs["password"] = "new"
    assert as_node(client).password == "new"


def test_sentinel_clients_node_is_cached(valkey):
    client = redis.Sentinel([(valkey.host, valkey.port)]).master_for("main")
    assert as_node(client) is as_node(client)


def test_the_engine_variable_applies_to_the_next_lock(valkey, monkeypatch):
    for engine in ("native", "native", "pure", "pure", "native"):
        monkeypatch.setenv("REDBOLT_ENGINE", engine)
        assert redbolt.Lock(valkey.url, "name").engine_choice.name == engine


def test_cached_profile_is_not_reused_for_different_options(valkey):
    for timeout in (2, 2, 1, 1):
        assert redbolt.Lock(valkey.url, "name", timeout).timeout == timeout
    with pytest.raises(TypeError):
        redbolt.Lock(valkey.url, "name", True)


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda lock: pickle.loads(pickle.dumps(lock))])
def test_changed_attributes_reach_copies_but_not_other_locks(caller, valkey, clone):
    lock = caller.api.Lock(valkey.url, "copied")
    lock.order_id, lock.blocking = 17, False
    caller.run_in_block(lock)
    duplicate, other = clone(lock), caller.api.Lock(valkey.url, "copied")
    assert caller.run_in_block(
        duplicate, lambda: (duplicate.held, duplicate.order_id, duplicate.blocking)
    ) == (True, 17, False)
    assert (hasattr(other, "order_id"), other.blocking) == (False, True)


@pytest.mark.parametrize("has_on_lost", [False, True])
def test_profile_cache_does_not_keep_client_callback_or_lock_alive(caller, lock_type, valkey, has_on_lost):
    def use():
        client, on_lost = redis.Redis.from_url(valkey.url), partial(print)
        lock = getattr(caller.api, lock_type)(client, "forgotten", on_lost=on_lost if has_on_lost else None)
        caller.run_in_block(lock)
        return [weakref.ref(thing) for thing in (client, client.connection_pool, on_lost, lock)]

    references = use()
    eventually(lambda: gc.collect() >= 0 and not any(reference() for reference in references))


VARYING_ARGUMENTS = {
    "name": lambda url, number: {"client": url},
    "client": lambda url, number: {"client": redis.Redis.from_url(url)},
    "timeout": lambda url, number: {"client": url, "timeout": 30 + number},
    "retry": lambda url, number: {"client": url, "retry": redbolt.Retry(1 + number)},
}


@pytest.mark.slow
@pytest.mark.parametrize("varied", VARYING_ARGUMENTS)
def test_memory_does_not_grow_with_distinct_names_clients_or_options(lock_type, valkey, varied, monkeypatch):
    """A leak adds at least one object for each lock."""
    monkeypatch.setattr(profile, "_MAX_PROFILES", 2)
    count, sizes = 400, []
    for batch in range(4):
        for number in range(batch * count, (batch + 1) * count):
            with getattr(redbolt, lock_type)(
                name=f"flat:{number}", **VARYING_ARGUMENTS[varied](valkey.url, number)
            ):
                pass
        for each in list(lock_registry._registries.values()):
            assert len(each.streaks) <= lock_registry.MAX_STREAKS
            each.streaks.clear()
        gc.collect()
        sizes.append(sys.getallocatedblocks())
    assert sizes[-1] - sizes[-2] < count / 2, sizes
