"""Starts a primary with one replica, and waits for that replica as a redis-py user would."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import redis

from bench.harness.delay import start_delay_proxy
from redbolt.local import LocalNodes

__all__ = ["ReplicatedServer", "confirmed_lock", "replicated_server", "wait_for_replica", "waiting_client"]

WAIT_TIMEOUT_MS = 10_000


class ReplicatedServer(NamedTuple):
    """The ``url`` for clients, and the ``direct_urls`` of the primary and the replica, without any proxy."""

    url: str
    direct_urls: list[str]


@contextmanager
def replicated_server(client_rtt: float, replica_rtt: float) -> Iterator[ReplicatedServer]:
    """Run a primary with an online replica. Each link to the primary gets its added round-trip time."""
    with ExitStack() as stack:
        primary, replica = stack.enter_context(LocalNodes(2))

        def primary_url(rtt: float) -> str:
            return start_delay_proxy(stack, rtt, [str(primary.port)])[0] if rtt else primary.url

        source = urlsplit(primary_url(replica_rtt))
        with waiting_client(primary.url) as to_primary, redis.Redis.from_url(replica.url) as to_replica:
            # A diskless sync starts after five seconds, and the replica then takes up to one more to confirm.
            to_primary.config_set("repl-diskless-sync", "no")
            to_replica.replicaof(source.hostname, source.port)
            wait_for_replica(to_primary)
        yield ReplicatedServer(primary_url(client_rtt), [primary.url, replica.url])


def waiting_client(url: str) -> Any:
    """Return a client with a single connection, because WAIT covers only the writes of its own connection."""
    return redis.Redis.from_url(url, single_connection_client=True)


def wait_for_replica(client: Any) -> None:
    """Send WAIT as a call of its own on a `waiting_client`. Raise RuntimeError unless a replica confirms."""
    if client.wait(1, WAIT_TIMEOUT_MS) < 1:
        raise RuntimeError(f"the replica has not confirmed a write within {WAIT_TIMEOUT_MS:,} ms")


@contextmanager
def confirmed_lock(client: Any, name: str, timeout: float) -> Iterator[None]:
    """Hold redis-py's lock, and enter the block once the replica has it."""
    with client.lock(name, timeout):
        wait_for_replica(client)
        yield
