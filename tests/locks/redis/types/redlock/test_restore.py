"""An extension restores a RedLock's key on servers that have lost it."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from redbolt._locks.redis.operations import force_unlock, restore, restore_throttle
from redbolt._tools.admin import redis_locks
from tests.locks.redis.types.redlock.test_zones import hold, keys_on
from tests.support.actors import each_api
from tests.support.all_nodes import wait_for_writes
from tests.support.clients import eventually, raw, urls_of
from tests.support.proxy import FaultProxy
from tests.support.requests import run_in_other_thread


@pytest.fixture
def servers(valkeys):
    return list(valkeys)[:3]


@each_api
def test_release_deletes_key_restored_on_server_that_was_down_at_acquire(actors, servers):
    servers[2].kill()
    lock = actors.lock_on(urls_of(servers), timeout=600)
    assert lock.acquire()
    servers[2].start(empty=True)
    eventually(lambda: lock.reacquire() and raw(servers[2], "EXISTS", "name"))

    lock.release()
    eventually(lambda: not raw(servers[2], "EXISTS", "name"))


def test_restore_that_follows_a_concurrent_release_is_undone(actors, servers, monkeypatch, clock):
    def release_then_attempt(*arguments, attempt=restore.Attempt):
        run_in_other_thread(lock.release)
        return attempt(*arguments)

    lock = actors.lock_on(urls_of(servers), timeout=600, thread_local=False)
    assert lock.acquire()
    monkeypatch.setattr(restore, "Attempt", release_then_attempt)
    eventually(lambda: raw(servers[2], "DEL", "name"))
    clock(1)
    assert lock.reacquire()
    assert not lock.held

    eventually(lambda: not any(raw(server, "EXISTS", "name") for server in servers))


each_style = pytest.mark.parametrize("style", ["extend", "re-entry", "manager"])


def hold_everywhere(actors, servers, style):
    extend, release = hold(actors, urls_of(servers), style)
    eventually(lambda: keys_on(servers) == [1, 1, 1])
    with actors.lock_on(urls_of(servers), "no reply is pending", quorum=3):
        return extend, release


@pytest.fixture
def advance_restore_clock(monkeypatch):
    """Freeze the clock that rate-limits restores. Only ``advance_restore_clock(seconds)`` advances it."""
    moves = [restore_throttle.now_ns()]
    monkeypatch.setattr(restore_throttle, "now_ns", lambda: sum(moves))
    return lambda seconds: moves.append(int(seconds * 1e9))


@each_api
@pytest.mark.parametrize("style", ["extend", "re-entry"])
@pytest.mark.parametrize("age", [0, pytest.param(60, marks=[pytest.mark.slow, pytest.mark.gate])])
def test_unanswered_extension_leaves_the_key_on_that_server(
    actors, servers, style, age, advance_restore_clock
):
    with FaultProxy(servers[2]) as proxy:
        route = [*servers[:2], proxy]
        extend, release = hold_everywhere(actors, route, style)
        advance_restore_clock(age)
        proxy.blackhole()
        assert extend()
        eventually(lambda: proxy.has_lost_bytes)
        proxy.clear_faults()  # resets the connection, so that any undo is sent on the next one

        with actors.lock_on(urls_of(route), "connected again", quorum=3):
            wait_for_writes(route)
        assert keys_on(servers) == [1, 1, 1]
        release()


@each_api
@each_style
def test_key_is_restored_at_most_once_a_second(actors, servers, style, advance_restore_clock):
    extend, release = hold_everywhere(actors, servers, style)
    for seconds, is_restored in (60, 1), (0.9, 0), (0.1, 1):
        raw(servers[2], "DEL", "name")
        advance_restore_clock(seconds)
        assert extend()
        assert keys_on(servers) == [1, 1, is_restored]
    release()


@each_api
def test_extend_does_not_wait_for_all_servers_if_no_restore_is_due(actors, servers, advance_restore_clock):
    lock = actors.lock_on(urls_of(servers), timeout=3600, node_timeout=600)
    assert lock.acquire()
    advance_restore_clock(60)
    assert lock.reacquire()
    servers[2].pause()
    assert lock.reacquire()
    assert not lock._lock_engine.unavailable()


@each_api
def test_lease_shorter_than_the_node_timeout_is_restored_on_a_slow_server(
    actors, servers, advance_restore_clock
):
    with FaultProxy(servers[2]) as proxy:
        lock = actors.lock_on(urls_of([*servers[:2], proxy]), timeout=30, node_timeout=60)
        with actors.lock_on(urls_of([*servers[:2], proxy]), "connect", quorum=3):
            assert lock.acquire()
        eventually(lambda: raw(servers[2], "DEL", "name"))
        proxy.delay(down=0.03)
        advance_restore_clock(60)
        assert lock.reacquire()
        assert keys_on(servers) == [1, 1, 1]
        lock.release()


# ---- forced unlocks ----


def unlock(servers):
    return CliRunner().invoke(
        cli, ["unlock", "name", "--yes", *(f"--node={url}" for url in urls_of(servers))]
    )


@each_api
@each_style
def test_unlock_command_deletes_keys_restored_meanwhile(
    actors, forced_engine, servers, style, advance_restore_clock, monkeypatch
):
    def evict_then_extend(*arguments, evict=redis_locks.evict):
        was_evicted = evict(*arguments)
        advance_restore_clock(60)
        assert extend()
        assert keys_on(servers) == [1, 1, 1]
        return was_evicted

    extend, _ = hold_everywhere(actors, servers, style)
    monkeypatch.setattr(redis_locks, "evict", evict_then_extend)
    assert unlock(servers).exit_code == 0
    assert keys_on(servers) == [0, 0, 0]


def test_unlock_command_fails_if_the_holder_may_keep_a_quorum(actors, forced_engine, servers):
    hold_everywhere(actors, servers, "manager")
    for server in servers[1:]:
        server.kill()

    done = unlock(servers)
    assert done.exit_code == 69
    assert "the holder may still have the lock" in done.output


@each_api
@pytest.mark.parametrize(("writer", "left"), [("holder", 0), ("next holder", 1)])
def test_force_unlock_deletes_restored_keys_but_not_the_next_holders(
    actors, servers, monkeypatch, writer, left
):
    def write_then_confirm(*arguments, confirm=force_unlock.confirm_force_unlock):
        eventually(lambda: keys_on(servers) == [0, 0, 0])
        for server in servers:
            raw(server, "HSET", "name", writer, 1)
        return confirm(*arguments)

    for server in servers:
        raw(server, "HSET", "name", "holder", 1)
    monkeypatch.setattr(force_unlock, "confirm_force_unlock", check := Mock(wraps=write_then_confirm))
    assert actors.lock_on(urls_of(servers), lock_type="ReentrantRedLock").force_unlock()
    assert check.called
    assert keys_on(servers) == [left] * 3


@each_api
def test_force_unlock_raises_if_the_holder_keeps_restoring_its_keys(actors, servers, monkeypatch):
    def restore_then_read(*arguments, read=force_unlock._query_tokens):
        for server in servers:
            raw(server, "HSET", "name", "holder", 1)
        return read(*arguments)

    monkeypatch.setattr(force_unlock, "_query_tokens", restore_then_read)
    with pytest.raises(redbolt.LockError, match="keeps restoring"):
        actors.lock_on(urls_of(servers), lock_type="ReentrantRedLock").force_unlock()
