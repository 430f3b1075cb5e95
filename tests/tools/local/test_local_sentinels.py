"""The settings that `LocalSentinels` gives to its servers and sentinels, and the lag of its replicas."""

import math
import time
from contextlib import suppress

import pytest
import redis

import redbolt
from redbolt.local import LocalSentinels
from tests.support.clients import eventually, raw


@pytest.mark.heavy
def test_default_down_after_outlasts_the_second_in_which_sentinels_reach_a_new_primary():
    with LocalSentinels(1, 0) as group:
        settings = raw(group.sentinels[0], "SENTINEL MASTER", group.name)

    assert settings["down-after-milliseconds"] == 1500


@pytest.mark.slow
def test_config_reaches_the_primary_and_its_replicas():
    with LocalSentinels(1, 1, config=("--maxmemory", "64mb")) as group:
        limits = [raw(server, "INFO", "memory")["maxmemory"] for server in group.servers]

    assert limits == [64 << 20] * 2


@pytest.mark.heavy
@pytest.mark.parametrize(("config", "delay"), [((), 0), (("--repl-diskless-sync-delay", "3"), 3)])
def test_config_overrides_the_options_of_the_class(config, delay):
    with LocalSentinels(1, 0, config=config) as group:
        [value] = raw(group.primary, "CONFIG GET", "repl-diskless-sync-delay").values()

    assert int(value) == delay


def test_config_as_one_string_is_refused():
    with pytest.raises(TypeError, match="config must be a sequence"):
        LocalSentinels(config="--appendonly yes")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "kept"), [((), b"2"), (("--appendonly", "no"), b"1")], ids=["append-only file", "snapshot"]
)
def test_crashed_primary_restarts_with_what_it_has_persisted(config, kept):
    with LocalSentinels(1, 0, down_after=60, aof=True, config=config) as group:
        primary = group.primary
        raw(primary, "SET", "key", 1)
        raw(primary, "SAVE")
        raw(primary, "SET", "key", 2)

        primary.kill()
        primary.start(empty=False)

        assert raw(group.primary, "GET", "key") == kept


def await_promotion(group, old_primary):
    eventually(lambda: group.primary is not old_primary, 30, "the sentinels name a new primary")
    return group.primary


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "lag", "is_lost"), [({"replicas": 0}, 60, True), ({}, 0.5, False)], ids=["no wait", "default"]
)
def test_failover_with_lag_loses_a_sale_and_a_lock_only_without_waiting(engine_kind, options, lag, is_lost):
    with LocalSentinels(1, lag=lag) as group:
        old = group.primary
        for server in group.servers:  # on each server, since a long lag would delay this write too
            raw(server, "CONFIG", "SET", "replica-read-only", "no")
            raw(server, "SET", "stock:chair", 5)
        options = {"engine": engine_kind, "node_timeout": 5, **options}

        assert redbolt.Lock(group.url, "name", 600, **options).acquire(blocking=False)
        assert redbolt.Stock(group.url, **options).take({"chair": 1}) == {"chair": 4}
        old.kill()

        new = await_promotion(group, old)
        assert raw(new, "GET", "stock:chair") == (b"5" if is_lost else b"4")
        assert raw(new, "EXISTS", "name") == (0 if is_lost else 1)
        redbolt.close()


@pytest.mark.slow
def test_lag_delays_a_write_and_is_invisible_to_sentinels(server):
    with LocalSentinels(1, 1, lag=0.3, server=server) as group:
        primary, replica = group.servers
        began = time.monotonic()
        raw(primary, "SET", "key", 1)
        eventually(lambda: raw(replica, "EXISTS", "key"))

        assert time.monotonic() - began >= 0.3
        # Sentinel would reconfigure a replica that follows another port.
        assert raw(replica, "INFO", "replication")["master_port"] == primary.port


@pytest.mark.slow
def test_planned_failover_loses_the_delayed_writes_and_ends_the_lag():
    with LocalSentinels(1, lag=60) as group:
        old = group.primary
        raw(old, "SET", "lost", 1)
        group.fail_over()
        new = await_promotion(group, old)
        [other] = set(group.servers) - {old, new}
        raw(new, "SET", "kept", 1)

        def has_caught_up():
            with suppress(redis.ConnectionError):  # Sentinel disconnects clients, and the replica reloads
                return raw(other, "KEYS", "*") == [b"kept"]

        eventually(has_caught_up, 20)


@pytest.mark.parametrize("lag", [-1, math.inf, math.nan])
def test_invalid_lag_is_refused(lag):
    with pytest.raises(ValueError, match="lag must be"):
        LocalSentinels(lag=lag)
