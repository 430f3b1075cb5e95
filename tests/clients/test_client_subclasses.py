"""Subclasses of clients, with a server: what examining them costs and shows, and prefixes of their own."""

import pytest
import redis

import redbolt
from redbolt._base.log import warn_once


def test_a_subclass_that_overrides_other_methods_is_examined_once(valkey, monkeypatch):
    client = type("Client", (redis.Redis,), {"hget": None, "lock": None}).from_url(valkey.url)
    redbolt.Lock(client, "first")
    monkeypatch.setattr(redbolt.Node, "from_client", None)
    assert redbolt.Lock(client, "second").nodes[0].port == valkey.port


def test_a_tracer_does_not_see_how_a_client_is_examined(valkey, monkeypatch):
    class Tenants(redis.Redis):
        def execute_command(self, command, key, *words, **options):
            return super().execute_command(command, self.tenant + key, *words, **options)

    monkeypatch.setattr(redis.Redis, "execute_command", lambda *words, **options: pytest.fail("traced"))
    client = Tenants.from_url(valkey.url)
    client.tenant = ""
    redbolt.Lock(client, "name")
    client.tenant = "acme:"
    with pytest.raises(ValueError, match="prefix='acme:'"):
        redbolt.Lock(client, "name")


def test_a_client_that_prefixes_its_lock_names_itself(valkey, caplog):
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
