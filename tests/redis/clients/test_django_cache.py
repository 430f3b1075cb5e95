"""A Django cache is no server, and the error says what to pass instead."""

import pytest
from django.core.cache import cache
from django.core.cache.backends.redis import RedisCache

import redbolt


def test_a_django_cache_is_refused_with_a_hint(monkeypatch):
    backend = RedisCache("redis://127.0.0.1:1", {})
    monkeypatch.setitem(vars(cache), "_connections", {"default": backend})  # needs no settings

    for given in cache, backend:
        with pytest.raises(TypeError, match=r"Django cache .* LOCATION .* get_redis_connection\(\)"):
            redbolt.Lock(given, "name")
