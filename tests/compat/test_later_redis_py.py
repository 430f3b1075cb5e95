"""Imitates harmless changes in later versions of redis-py, which must not turn an engine off."""

from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import redis

import redbolt

ADDED = {"keyword": "*, added=None", "positional": "added=None"}


@pytest.fixture
def mode():
    return "install"


def patch_parse_response(harness, parameters):
    """Give ``parse_response`` more parameters, and let it return the one named ``added``."""
    prefix = "async " if harness.for_asyncio else ""
    source = f"{prefix}def parse(self, connection, command_name, {parameters}, **options): return added"
    defined = {}
    # With the module's globals, redbolt takes the method for the library's own, and not for a test's patch.
    exec(source, vars(import_module(f"{harness.package}.client")), defined)
    return mock.patch.object(harness.client_class, "parse_response", defined["parse"])


@pytest.mark.parametrize("kind", ADDED)
def test_new_optional_parameter_of_parse_response_is_passed_on(harness, valkey, engine_kind, kind):
    """redis-py 8.3 adds a keyword."""
    with patch_parse_response(harness, ADDED[kind]):
        client = harness.connect(valkey)
        lock = harness.redbolt_lock(client, "name")
        parse = partial(client.parse_response, None, "PING")
        reply = parse(added="value") if kind == "keyword" else parse("value")

        assert harness.resolve(reply) == "value"
        assert redbolt.engine(lock.inner).name == engine_kind


def test_new_required_parameter_of_parse_response_leaves_the_library_unpatched(harness, valkey):
    with patch_parse_response(harness, "added"):
        lock = harness.redbolt_lock(harness.connect(valkey), "name")
        assert "does not know the parse_response()" in redbolt.engine(lock.inner).reason


@pytest.mark.slow
def test_cluster_client_of_redis_py_8_3_keeps_its_engine(cluster, engine_kind, monkeypatch):
    """That version wraps its connect hook, and gives its connections another option."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with redis.RedisCluster.from_url(cluster[0].url) as client:
        all_settings = [
            node.redis_connection.connection_pool.connection_kwargs for node in client.get_nodes()
        ]
        for settings in client.nodes_manager.connection_kwargs, *all_settings:
            settings["redis_connect_func"] = partial(settings["redis_connect_func"])
            settings["otel_config"] = mock.sentinel.otel_config

        with redbolt.Lock(client, "name") as lock:
            assert redbolt.engine(lock).name == engine_kind
