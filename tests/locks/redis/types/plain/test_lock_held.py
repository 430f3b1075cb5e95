"""A held Lock or RedLock: queries, release, extend, reacquire and `with`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
import redbolt._base.retry
from redbolt import LockError, LockLost, LockNotOwned, LockTimeout, NodesUnavailable, ReleaseUnconfirmed
from redbolt.local import LocalNode
from tests.locks.redis.types.plain.helpers import LockServers
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check

# ---- local state, and queries to the servers ----


@each_api
def test_new_lock_is_not_held_and_opens_no_connection(engine_kind: str, actors: Actors) -> None:
    with ScriptedNode() as node:
        lock = actors.classes.Lock(node.url, "name", engine=engine_kind)
        assert not lock.held
        assert lock.left() == 0.0
        assert lock.lease is None
        assert lock.owned() is False
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.release()
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.extend(1)
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.reacquire()
        assert node.peers == []  # no connection was opened


def test_lease_exposes_key_token_and_length(servers: LockServers) -> None:
    with servers.lock("orders", timeout=10, prefix="p:") as lock:
        lease = lock.lease
        assert isinstance(lease, redbolt.Lease)
        assert lease.key == b"p:orders"
        assert lease._ttl_ms == 10_000
        assert servers.token(lock) == lease.token
        assert lease.held
        assert lease.token.decode() not in repr(lease)
    assert lock.lease is None
    assert not lease.held


@each_api
def test_locked_reports_whether_any_client_holds_the_lock(any_servers: LockServers) -> None:
    lock, other = any_servers.lock(), any_servers.lock()
    assert lock.locked() is False
    lock.acquire()
    assert lock.locked() is True
    assert other.locked() is True
    lock.release()
    assert other.locked() is False


@each_api
def test_owned_is_true_only_while_servers_store_callers_token(any_servers: LockServers) -> None:
    lock = any_servers.lock()
    assert lock.owned() is False
    lock.acquire()
    token = any_servers.token(lock)
    assert lock.owned() is True
    assert any_servers.lock().owned() is False
    for foreign in (token + b"x", token[:-1], b"", b"x" * 100_000):  # similar, empty and very long tokens
        any_servers.ask("SET", "name", foreign)
        assert lock.owned() is False
    any_servers.ask("DEL", "name")
    assert lock.owned() is False
    any_servers.ask("LPUSH", "name", "x")
    assert lock.owned() is False


@each_api
def test_owned_is_false_after_lease_expires(servers: LockServers, clock: Callable[[float], None]) -> None:
    lock = servers.lock()
    lock.acquire()
    clock(10)
    assert lock.owned() is False


@each_api
def test_repr_shows_lock_name_and_nodes(servers: LockServers) -> None:
    text = repr(servers.lock("a name"))
    assert text.startswith(f"<{'Lock' if len(servers.nodes) == 1 else 'RedLock'} b'a name' on ")
    for node in servers.nodes:
        assert f"127.0.0.1:{node.port}" in text


# ---- release ----


@each_api
def test_releasing_a_deleted_key_raises_lock_lost(any_servers: LockServers) -> None:
    lock = any_servers.lock()
    lock.acquire()
    any_servers.token(lock)
    any_servers.ask("DEL", "name")
    with pytest.raises(LockLost):
        lock.release()
    assert not lock.held
    with pytest.raises(LockNotOwned) as caught:
        lock.release()
    assert type(caught.value) is LockNotOwned  # not LockLost: the loss was already reported


def test_release_does_not_delete_another_clients_token(any_servers: LockServers) -> None:
    lock = any_servers.lock()
    lock.acquire()
    any_servers.token(lock)
    any_servers.ask("SET", "name", "somebody else's", "PX", 60_000)
    with pytest.raises(LockLost):
        lock.release()
    any_servers.expect_value(b"somebody else's")
    any_servers.expect_ttl(50, 60)


@pytest.mark.timing
def test_acquire_succeeds_after_unconfirmed_release(servers: LockServers) -> None:
    lock = servers.lock(node_timeout=SHORT_NODE_TIMEOUT)
    lock.acquire()
    with paused(*servers.nodes):
        with pytest.raises(ReleaseUnconfirmed):
            lock.release()
    with timing_check():
        assert lock.acquire(sleep=0.01, blocking_timeout=2 * SLACK) is True
    assert lock.owned()
    lock.release()
    servers.expect_value(None)


# ---- extend and reacquire ----


@each_api
def test_extend_adds_to_remaining_ttl(any_servers: LockServers, clock: Callable[[float], None]) -> None:
    lock = any_servers.lock(timeout=100)
    lock.acquire()
    token = any_servers.token(lock)
    acquired_ns = lock.lease._ttl_set_ns
    clock(40)
    assert lock.extend(50) is True
    used_ms = (lock.lease._ttl_set_ns - acquired_ns) / 1e6
    any_servers.expect_ttl(105, 110.001)
    assert 105 < lock.left() <= 110 * 0.99 - 0.001
    assert any_servers.token(lock) == token
    assert 150_000 - used_ms - 1 <= lock.lease._ttl_ms <= 110_001


@each_api
def test_reacquire_resets_ttl_to_full_lease(any_servers: LockServers, clock: Callable[[float], None]) -> None:
    with any_servers.lock(timeout=100) as lock:
        token = any_servers.token(lock)
        any_servers.ask("PEXPIRE", "name", 40_000)
        clock(60)
        assert lock.left() < 40
        assert lock.reacquire() is True
        any_servers.expect_ttl(95, 100)
        assert 95 < lock.left() <= 99
        assert any_servers.token(lock) == token


@each_api
def test_extending_expired_lease_raises_lock_lost(
    servers: LockServers, clock: Callable[[float], None]
) -> None:
    lock = servers.lock(timeout=2)
    lock.acquire()
    servers.token(lock)
    clock(2)  # only the local clock moves: the key is still there
    for operation in (lock.reacquire, lambda: lock.extend(60), lambda: lock.extend(60, replace_ttl=True)):
        with pytest.raises(LockLost):
            operation()
        assert not lock.held
        assert lock.left() == 0.0
    servers.expect_ttl(-0.002, 2)


@pytest.mark.parametrize(("seconds", "min_seconds", "max_seconds"), [(2, 1.5, 2), (60, 9, 10)])
def test_shorter_of_old_and_new_validity_applies_while_extend_is_in_flight(
    engine_kind: str,
    valkey: LocalNode,
    background: ThreadPoolExecutor,
    seconds: float,
    min_seconds: float,
    max_seconds: float,
) -> None:
    with FaultProxy(valkey) as proxy:
        lock = redbolt.Lock(proxy.url, "name", 10, thread_local=False, engine=engine_kind)
        lock.acquire()
        up = proxy.bytes_up
        proxy.hold("down")
        extending = background.submit(lock.extend, seconds, True)
        eventually(lambda: proxy.bytes_up > up, what="the command has reached the proxy")
        assert min_seconds < lock.left() <= max_seconds
        proxy.clear_faults()
        assert extending.result(2 * SLACK) is True
        assert seconds * 0.9 < lock.left() <= seconds
        lock.release()
        redbolt.close()


# ---- `with` blocks ----

TIMEOUT_MESSAGE = "timed out waiting for lock 'name'"
LOSSES = {"deleted": "lost", "ran out": "lost", "released": "not held by this caller"}


def lose_lock(servers: LockServers, lock: redbolt.Lock, how: str, clock: Callable[[float], None]) -> None:
    servers.token(lock)
    if how == "deleted":
        servers.ask("DEL", "name")
    elif how == "ran out":
        clock(11)
    else:
        lock.release()


@each_api_and_loop
def test_with_block_acquires_on_entry_and_releases_on_exit(servers: LockServers) -> None:
    lock = servers.lock()
    with lock as entered:
        assert entered is lock
        assert lock.held
        servers.token(lock)
    assert not lock.held
    servers.expect_value(None)


@each_api
def test_with_block_raises_lock_timeout_if_key_is_taken(servers: LockServers) -> None:
    with servers.lock() as lock:
        token = servers.token(lock)
        for other in (servers.lock(blocking_timeout=0.05), servers.lock(blocking=False)):
            with (
                pytest.raises(LockTimeout, match=f"^{TIMEOUT_MESSAGE}, held by somebody else: ") as caught,
                other,
            ):
                pytest.fail("this block must not run")
            assert caught.value.lock_name == "name"
        servers.expect_value(token)
    servers.ask("RPUSH", "list", "data")
    with pytest.raises(LockTimeout, match="its key holds a list"), servers.lock("list", blocking=False):
        pytest.fail("this block must not run")


def test_with_block_raises_nodes_unavailable_without_quorum(servers: LockServers) -> None:
    for node in servers.nodes:
        node.kill()
    with pytest.raises(NodesUnavailable):
        with servers.lock(blocking=False):
            pytest.fail("this block must not run")


@each_api
@pytest.mark.parametrize("raise_on_release_error", [True, False])
@pytest.mark.parametrize("how", LOSSES)
def test_exception_in_with_block_takes_precedence_over_release_error(
    servers: LockServers, clock, how: str, raise_on_release_error: bool
) -> None:
    with pytest.raises(KeyError, match="own") as caught:
        with servers.lock(raise_on_release_error=raise_on_release_error) as lock:
            lose_lock(servers, lock, how, clock)
            raise KeyError("the body's own")
    (note,) = caught.value.__notes__
    assert note.startswith("and the lock was not released cleanly: ")
    assert LOSSES[how] in note


@each_api
def test_with_block_raises_lock_lost_if_lease_expired_or_key_was_deleted(
    servers: LockServers, clock: Callable[[float], None]
) -> None:
    lock = servers.lock(timeout=5)
    with pytest.raises(LockLost, match="was lost while its block ran: it ran out"):
        with lock:
            servers.token(lock)
            clock(5)  # only the local clock moves: the key is still there, but the lease is over
    servers.expect_value(None)
    with pytest.raises(LockLost, match="lost before it was released: its token is gone from the servers"):
        with lock:
            servers.token(lock)
            servers.ask("DEL", "name")


@each_api
@pytest.mark.parametrize("how", LOSSES)
def test_release_error_is_logged_if_raise_on_release_error_is_false(
    servers: LockServers, clock, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "redbolt"):
        with servers.lock(raise_on_release_error=False):
            pass
        assert caplog.records == []
        with servers.lock(raise_on_release_error=False) as lock:
            lose_lock(servers, lock, how, clock)
    (record,) = [one for one in caplog.records if one.name != "redbolt.lost"]
    assert (record.name, record.levelno) == ("redbolt", logging.WARNING)
    assert "was not released cleanly" in record.getMessage()
    assert "'name'" in record.getMessage()
    assert LOSSES[how] in record.getMessage()


@each_api
def test_nested_with_block_raises_and_keeps_lock_held(servers: LockServers) -> None:
    with servers.lock() as lock:
        token = servers.token(lock)
        with pytest.raises(LockError, match="this caller already holds"):
            with lock:
                pytest.fail("this block must not run")
        assert lock.held
        assert servers.token(lock) == token
