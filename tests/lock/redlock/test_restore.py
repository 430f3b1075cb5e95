"""An extension restores a RedLock's key on servers that have lost it."""

import pytest

from redbolt._operations import restore
from tests.support.actors import each_way
from tests.support.clients import eventually, raw, urls_of
from tests.support.requests import elsewhere


@pytest.fixture
def servers(valkeys):
    return list(valkeys)[:3]


@each_way
def test_release_deletes_key_restored_on_server_that_was_down_at_acquire(actors, servers):
    servers[2].kill()
    lock = actors.lock_on(urls_of(servers), timeout=600)
    assert lock.acquire()
    servers[2].start(empty=True)
    eventually(lambda: lock.reacquire() and raw(servers[2], "EXISTS", "name"))

    lock.release()
    eventually(lambda: not raw(servers[2], "EXISTS", "name"))


def test_restore_that_follows_a_concurrent_release_is_undone(actors, servers, monkeypatch):
    def release_then_attempt(*arguments, attempt=restore.Attempt):
        elsewhere(lock.release)
        return attempt(*arguments)

    lock = actors.lock_on(urls_of(servers), timeout=600, thread_local=False)
    assert lock.acquire()
    monkeypatch.setattr(restore, "Attempt", release_then_attempt)
    last = max(servers, key=lambda server: server.port)  # gets each request first
    eventually(lambda: raw(last, "DEL", "name") and lock.reacquire() and not lock.held)

    eventually(lambda: not any(raw(server, "EXISTS", "name") for server in servers))
