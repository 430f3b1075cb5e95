"""Client subclasses on a real server: the cost and side effects of prefix detection, and custom prefixes."""

import pytest
import redis

import redbolt
from redbolt._base.log import warn_once


def test_subclass_that_overrides_only_unrelated_methods_is_inspected_once(valkey, monkeypatch):
    client = type("Client", (redis.Redis,), {"hget": None, "lock": None}).from_url(valkey.url)
    redbolt.Lock(client, "first")
    monkeypatch.setattr(redbolt.Node, "from_client", None)
    assert redbolt.Lock(client, "second").nodes[0].port == valkey.port


def test_prefix_detection_is_invisible_to_a_tracer(valkey, monkeypatch):
    class Tenants(redis.Redis):
        def execute_command(self, command, key, *arguments, **options):
            return super().execute_command(command, self.tenant + key, *arguments, **options)

    monkeypatch.setattr(
        redis.Redis,
        "execute_command",
        lambda *arguments, **options: pytest.fail("the call went through the instrumented execute_command"),
    )
    client = Tenants.from_url(valkey.url)
    client.tenant = ""
    redbolt.Lock(client, "name")
    client.tenant = "acme:"
    with pytest.raises(ValueError, match="prefix='acme:'"):
        redbolt.Lock(client, "name")


def test_prefix_may_be_in_the_name_or_the_option_but_both_logs_a_warning(valkey, caplog):
    class Tenant(redis.Redis):
        def set(self, name, *arguments, **options):
            return super().set("acme:" + name.removeprefix("acme:"), *arguments, **options)

    warn_once.cache_clear()
    with Tenant.from_url(valkey.url) as client:
        assert client.lock("job", 50).acquire()
        assert not redbolt.Lock(client, "acme:job").acquire(blocking=False)
        assert not redbolt.Lock(client, "job", prefix="acme:").acquire(blocking=False)
        assert caplog.messages == []
        redbolt.Lock(client, "acme:job", prefix="acme:")
        assert "leave out prefix=" in caplog.text
