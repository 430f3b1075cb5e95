"""A program that keeps using new credentials does not accumulate connections or engines."""

from __future__ import annotations

import gc
import os
import threading
import weakref
from collections.abc import Callable, Iterator

import pytest
import redis
from redis.credentials import UsernamePasswordCredentialProvider

import redbolt
from redbolt._redis.engine import engine_for, engines, registry
from redbolt.local import LocalCluster, LocalNode, LocalSentinels
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

MAX_IDLE_ENGINES = 3  # how many idle engines per server keep their connections


@pytest.fixture
def server(valkey: LocalNode) -> Iterator[LocalNode]:
    """A server whose user ``tenant`` accepts any password. No other test file uses that user."""
    add_tenant_user(valkey)
    yield valkey
    raw(valkey, "ACL", "DELUSER", "tenant")


def add_tenant_user(*servers: LocalNode) -> None:
    for each in servers:
        raw(each, "ACL", "SETUSER", "tenant", "on", "nopass", "~*", "&*", "+@all")


def tenant_url(url: str, password: object) -> str:
    return url.replace("://", f"://tenant:token{password}@")


def connections(server: LocalNode) -> int:
    return str(raw(server, "CLIENT", "LIST")).count("user=tenant")


def nodes_of_user() -> list[redbolt.Node]:
    gc.collect()
    return [engine.nodes[0] for engine in engines() if engine.nodes[0].username == "tenant"]


def engine_count() -> int:
    return len(nodes_of_user())


def expire_idle_until(clock: Callable[[float], None], predicate: Callable[[], object]) -> None:
    """Advance the clock past the idle timeout, and then further until the predicate is true."""
    clock(registry._IDLE_TIMEOUT_NS / 1e9 + 1)
    eventually(lambda: predicate() or clock(2), 20)


def use_lock(lock) -> None:
    assert lock.acquire(blocking=False)
    assert lock.extend(60)
    assert lock.owned()
    lock.release()


def use_many_credentials(make, url: str, count: int = 8, **options: object) -> None:
    for number in range(count):
        use_lock(make(tenant_url(url, number), f"order:{number}", **options))


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_engines_of_idle_credentials_are_disconnected_and_freed(
    make, server: LocalNode, clock, lock_type: str
) -> None:
    use_many_credentials(make, server.url, 12, lock_type=lock_type)
    assert connections(server) >= 12
    expire_idle_until(
        clock, lambda: connections(server) <= MAX_IDLE_ENGINES and engine_count() <= MAX_IDLE_ENGINES
    )


def test_credential_providers_of_short_lived_clients_are_freed(server: LocalNode, clock) -> None:
    providers = weakref.WeakSet()

    def serve() -> None:
        providers.add(provider := UsernamePasswordCredentialProvider("tenant", "secret"))
        with redis.Redis(server.host, server.port, credential_provider=provider) as client:
            use_lock(redbolt.ReentrantLock(client, "order"))

    for _ in range(12):
        serve()
    expire_idle_until(
        clock,
        lambda: (
            gc.collect() >= 0
            and len(providers) <= MAX_IDLE_ENGINES
            and connections(server) <= MAX_IDLE_ENGINES
        ),
    )


@pytest.mark.slow
def test_burst_of_new_credentials_is_bounded_before_the_idle_timeout(make, server: LocalNode) -> None:
    use_many_credentials(make, server.url, 400)
    eventually(lambda: connections(server) <= 40 and engine_count() <= 300)


def test_engines_for_different_databases_are_not_evicted(make, server: LocalNode, clock) -> None:
    for db in range(1, 7):
        use_lock(make(f"redis://tenant:secret@{server.host}:{server.port}/{db}"))
    use_many_credentials(make, server.url)
    expire_idle_until(clock, lambda: engine_count() <= 6 + MAX_IDLE_ENGINES)
    assert engine_count() == 6 + MAX_IDLE_ENGINES


def test_idle_locks_are_disconnected_but_still_work(make, server: LocalNode, clock) -> None:
    locks = [make(tenant_url(server.url, number)) for number in range(8)]
    for _ in range(2):
        for lock in locks:
            use_lock(lock)
        expire_idle_until(clock, lambda: connections(server) <= MAX_IDLE_ENGINES)


def test_eviction_does_not_affect_a_holder_or_a_waiter(make, server: LocalNode, clock) -> None:
    holder = make(tenant_url(server.url, "holder"), timeout=3600, renew=True)
    waiter = make(tenant_url(server.url, "waiter"), timeout=3600)
    assert holder.acquire()
    waiting = InBackground(waiter.acquire)
    use_many_credentials(make, server.url)
    expire_idle_until(clock, lambda: engine_count() <= 2 + MAX_IDLE_ENGINES)
    assert holder.owned()
    holder.release()
    assert waiting.result()
    waiter.release()


def test_engine_with_a_pending_undo_is_not_evicted(
    make, engine_kind: str, server: LocalNode, clock, monkeypatch
) -> None:
    monkeypatch.setattr(registry, "_IDLE_TIMEOUT_NS", 30_000_000_000)  # shorter than the undo's 60 s lifetime
    raw(server, "SET", "name", "token")
    with FaultProxy(server) as proxy:
        use_many_credentials(make, proxy.url)
        proxy.refuse()
        engine_for((redbolt.Node.from_url(tenant_url(proxy.url, "owes")),), engine_kind).undo(
            b"name", b"token"
        )
        clock(1)
        for number in range(MAX_IDLE_ENGINES):
            engine_for((redbolt.Node.from_url(tenant_url(proxy.url, f"new{number}")),), engine_kind)
        expire_idle_until(clock, lambda: engine_count() <= MAX_IDLE_ENGINES + 1)
        clock(2)  # long enough for an evicted engine to drop its undo
        assert engine_count() == MAX_IDLE_ENGINES + 1
        proxy.accept()
        eventually(lambda: not raw(server, "EXISTS", "name"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cluster", "sentinels"])
def test_idle_cluster_and_sentinel_engines_are_evicted(make, clock, kind: str) -> None:
    is_cluster = kind == "cluster"
    with LocalCluster(1, 0, node_timeout=30) if is_cluster else LocalSentinels(1, 1, down_after=30) as group:
        add_tenant_user(*(group if is_cluster else [group.primary, *group.sentinels]))
        discoveries = weakref.WeakSet()
        for number in range(8):
            url = tenant_url(group.url, number)
            use_lock(
                make(url if is_cluster else f"{url}?sentinel_username=tenant&sentinel_password={number}")
            )
            discoveries.update(node.discovery for node in nodes_of_user() if is_cluster and node.discovery)

        def listeners() -> int:
            return sum(thread.name == "redbolt-sentinel" for thread in threading.enumerate())

        assert (len(discoveries) if is_cluster else listeners()) == 8
        expire_idle_until(
            clock, lambda: max(engine_count(), listeners(), len(discoveries)) <= MAX_IDLE_ENGINES
        )


def test_fork_stops_the_idle_eviction_thread(server: LocalNode, engine_kind: str) -> None:
    def is_sweeping() -> bool:
        return any(thread.name == "redbolt-idle" for thread in threading.enumerate())

    for number in range(MAX_IDLE_ENGINES + 1):
        assert not is_sweeping()
        redbolt.Lock(tenant_url(server.url, number), "name", engine=engine_kind)
    assert is_sweeping()
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    eventually(lambda: not is_sweeping())
