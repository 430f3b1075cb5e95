"""Measures an uncontended lock for each migration path from redis-py, on common client types."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import redis
import redis.lock

import redbolt
from bench.harness.runner import Plan, interleave, ratios, summary
from bench.switch.request_rows import LEASE, RequestRow, compat_installed
from redbolt.compat import redis_py
from redbolt.local import LocalCluster

__all__ = ["MIGRATION_PATHS", "STEPS", "measure"]

REDIS_PY = "redis-py"
MIGRATION_PATHS = "install()", "compat lock", "redbolt.Lock"
FALLBACK_CLIENT = "own execute_command"
STEPS = 4 * 4 + 3
"""The progress steps per pass: four rows for each of four client types, and three for `FALLBACK_CLIENT`."""


class SubclassedClient(redis.Redis):
    def hget(self, *arguments: Any) -> Any:
        return super().hget(*arguments)


class ExecuteOverrideClient(redis.Redis):
    def execute_command(self, *arguments: Any, **options: Any) -> Any:
        return super().execute_command(*arguments, **options)


class ForwardingWrapper:
    def __init__(self, client: redis.Redis) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def measure(url: str, plan: Plan, step: Callable[[], None]) -> dict[str, dict[str, float]]:
    """Return the speedup over redis-py's lock on the same client, by client type and migration path."""
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(replicas=0))
        plain = stack.enter_context(redis.Redis.from_url(url))
        clients = {
            "plain": plain,
            "subclass": stack.enter_context(SubclassedClient.from_url(url)),
            "forwarding wrapper": ForwardingWrapper(plain),
            "cluster": stack.enter_context(
                redis.RedisCluster.from_url(cluster.url.replace("cluster", "redis").split(",")[0])
            ),
            FALLBACK_CLIENT: stack.enter_context(ExecuteOverrideClient.from_url(url)),
        }
        stack.callback(redbolt.close)
        return {
            kind: _speedups(client, kind == FALLBACK_CLIENT, plan, step) for kind, client in clients.items()
        }


def _speedups(client: Any, falls_back: bool, plan: Plan, step: Callable[[], None]) -> dict[str, float]:
    def row(name: str, lock_class: Any, **options: Any) -> RequestRow:
        return RequestRow(name, partial(lock_class, client, timeout=LEASE), "order:", **options)

    rows = [
        row(REDIS_PY, redis.lock.Lock),
        row(MIGRATION_PATHS[0], redis.lock.Lock, slice_context=compat_installed),
        row(MIGRATION_PATHS[1], redis_py.Lock),
    ]
    if not falls_back:
        rows.append(row(MIGRATION_PATHS[2], redbolt.Lock))

    slices = interleave(rows, plan, step)
    if causes := [each.cause for row in slices.values() for each in row if each.failed]:
        raise RuntimeError(causes[0])
    return {
        path: summary(ratios(slices[REDIS_PY], slices[path]))["median"]
        for path in MIGRATION_PATHS
        if path in slices
    }
