"""Programs with ever new logins keep neither a connection nor an engine for each."""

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
from redbolt._engine import engine_for, engines, registry
from redbolt.local import LocalCluster, LocalNode, LocalSentinels
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

FEW = 3  # idle logins that stay connected


@pytest.fixture
def server(valkey: LocalNode) -> Iterator[LocalNode]:
    """Its user ``tenant`` may log in with any password. No other file has that user, nor its engines."""
    permit(valkey)
    yield valkey
    raw(valkey, "ACL", "DELUSER", "tenant")


def permit(*servers: LocalNode) -> None:
    for each in servers:
        raw(each, "ACL", "SETUSER", "tenant", "on", "nopass", "~*", "&*", "+@all")


def login(url: str, password: object) -> str:
    return url.replace("://", f"://tenant:token{password}@")


def connections(server: LocalNode) -> int:
    return str(raw(server, "CLIENT", "LIST")).count("user=tenant")


def nodes_of_user() -> list[redbolt.Node]:
    gc.collect()
    return [engine.nodes[0] for engine in engines() if engine.nodes[0].username == "tenant"]


def logins() -> int:
    return len(nodes_of_user())


def in_time(clock: Callable[[float], None], predicate: Callable[[], object]) -> None:
    """Let the time for idle logins pass, and then some more until the predicate is true."""
    clock(registry._IDLE_TIMEOUT_NS / 1e9 + 1)
    eventually(lambda: predicate() or clock(2), 20)


def use(lock) -> None:
    assert lock.acquire(blocking=False)
    assert lock.extend(60)
    assert lock.owned()
    lock.release()


def crowd(make, url: str, count: int = 8, **options: object) -> None:
    for number in range(count):
        use(make(login(url, number), f"order:{number}", **options))


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_idle_logins_go(make, server: LocalNode, clock, lock_type: str) -> None:
    crowd(make, server.url, 12, lock_type=lock_type)
    assert connections(server) >= 12
    in_time(clock, lambda: connections(server) <= FEW and logins() <= FEW)


def test_a_provider_for_each_client_is_freed(server: LocalNode, clock) -> None:
    providers = weakref.WeakSet()

    def serve() -> None:
        providers.add(provider := UsernamePasswordCredentialProvider("tenant", "secret"))
        with redis.Redis(server.host, server.port, credential_provider=provider) as client:
            use(redbolt.ReentrantLock(client, "order"))

    for _ in range(12):
        serve()
    in_time(clock, lambda: gc.collect() >= 0 and len(providers) <= FEW and connections(server) <= FEW)


@pytest.mark.slow
def test_a_flood_of_logins_is_bounded_at_once(make, server: LocalNode) -> None:
    crowd(make, server.url, 400)
    eventually(lambda: connections(server) <= 40 and logins() <= 300)


def test_engines_for_different_servers_and_databases_stay(make, server: LocalNode, clock) -> None:
    for db in range(1, 7):
        use(make(f"redis://tenant:secret@{server.host}:{server.port}/{db}"))
    crowd(make, server.url)
    in_time(clock, lambda: logins() <= 6 + FEW)
    assert logins() == 6 + FEW


def test_kept_locks_lose_their_connections_and_go_on_working(make, server: LocalNode, clock) -> None:
    locks = [make(login(server.url, number)) for number in range(8)]
    for _ in range(2):
        for lock in locks:
            use(lock)
        in_time(clock, lambda: connections(server) <= FEW)


def test_a_holder_and_a_waiter_are_not_harmed(make, server: LocalNode, clock) -> None:
    holder = make(login(server.url, "holder"), timeout=3600, renew=True)
    waiter = make(login(server.url, "waiter"), timeout=3600)
    assert holder.acquire()
    waiting = InBackground(waiter.acquire)
    crowd(make, server.url)
    in_time(clock, lambda: logins() <= 2 + FEW)
    assert holder.owned()
    holder.release()
    assert waiting.result()
    waiter.release()


def test_an_engine_that_owes_an_undo_stays(
    make, engine_kind: str, server: LocalNode, clock, monkeypatch
) -> None:
    monkeypatch.setattr(registry, "_IDLE_TIMEOUT_NS", 30_000_000_000)  # this undo is given up after a minute
    raw(server, "SET", "name", "token")
    with FaultProxy(server) as proxy:
        crowd(make, proxy.url)
        proxy.refuse()
        engine_for((redbolt.Node.from_url(login(proxy.url, "owes")),), engine_kind).undo(b"name", b"token")
        clock(1)
        for number in range(FEW):
            engine_for((redbolt.Node.from_url(login(proxy.url, f"new{number}")),), engine_kind)
        in_time(clock, lambda: logins() <= FEW + 1)
        clock(2)  # a freed engine would have given up by now
        assert logins() == FEW + 1
        proxy.accept()
        eventually(lambda: not raw(server, "EXISTS", "name"))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cluster", "sentinels"])
def test_clusters_and_sentinels(make, clock, kind: str) -> None:
    is_cluster = kind == "cluster"
    with LocalCluster(1, 0, node_timeout=30) if is_cluster else LocalSentinels(1, 1, down_after=30) as group:
        permit(*(group if is_cluster else [group.primary, *group.sentinels]))
        discoveries = weakref.WeakSet()
        for number in range(8):
            url = login(group.url, number)
            use(make(url if is_cluster else f"{url}?sentinel_username=tenant&sentinel_password={number}"))
            discoveries.update(node.discovery for node in nodes_of_user() if is_cluster and node.discovery)

        def listeners() -> int:
            return sum(thread.name == "redbolt-sentinel" for thread in threading.enumerate())

        assert (len(discoveries) if is_cluster else listeners()) == 8
        in_time(clock, lambda: max(logins(), listeners(), len(discoveries)) <= FEW)


def test_no_thread_is_left_at_a_fork(server: LocalNode, engine_kind: str) -> None:
    def is_sweeping() -> bool:
        return any(thread.name == "redbolt-idle" for thread in threading.enumerate())

    for number in range(FEW + 1):
        assert not is_sweeping()
        redbolt.Lock(login(server.url, number), "name", engine=engine_kind)
    assert is_sweeping()
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    eventually(lambda: not is_sweeping())
