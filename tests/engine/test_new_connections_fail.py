"""A server that takes no new connection, in whatever way: the process goes on with those that work."""

import socket
from contextlib import closing, suppress

import pytest
import redis

import redbolt
from redbolt._engine.contract import NO_FREE_CONNECTION_ERROR
from redbolt._redis.commands import EXISTS
from redbolt._redis.quorum import NO
from tests.support.actors import Actors, each_way
from tests.support.client_limit import client_limit
from tests.support.clients import eventually
from tests.support.middlebox import Middlebox
from tests.support.requests import InBackground, ask, attempt, causes, said

WORDS = "ERR max concurrent connections exceeded"
WAYS_TO_FAIL = ["other words", "hang-up", "silence", "closed port", "new password"]


class Door(Middlebox):
    """Forwards its open connections, and treats new ones as `fail` says."""

    def __init__(self, node):
        self.way = None
        self.kept_waiting = []
        super().__init__(node)

    def fail(self, way):
        if way == "closed port":
            with self._lock:
                self._selector.unregister(self._door)
                self._door.close()
        else:
            self.way = way

    def _accept(self):
        if self.way is None:
            super()._accept()
            return
        client, _ = self._door.accept()
        self.kept_waiting.append(client)
        if self.way == "other words":
            client.sendall(f"-{WORDS}\r\n".encode())
        if self.way != "silence":
            with suppress(OSError):
                client.shutdown(socket.SHUT_WR)


@pytest.fixture
def admin(valkey):
    """A client that is connected before new connections fail."""
    with redis.Redis.from_url(valkey.url, single_connection_client=True) as client:
        yield client
        client.config_set("requirepass", "")
        client.client_unpause()


@pytest.fixture
def door(valkey, admin):
    with Door(valkey) as made:
        yield made
    for client in made.kept_waiting:
        client.close()


@each_way
@pytest.mark.parametrize("has_login", [False, True])
@pytest.mark.parametrize("way", WAYS_TO_FAIL)
def test_a_lease_is_renewed_and_released_however_new_connections_fail(
    actors, door, admin, clock, way, has_login
):
    """Without a login, a command is on its way when the connection fails."""
    if has_login:
        admin.config_set("requirepass", "old")
    url = door.url.replace("//", "//:old@") if has_login else door.url
    lock = actors.lock_on(url, timeout=None, node_timeout=0.8)

    with lock:
        if way == "new password":
            admin.config_set("requirepass", "new")
        else:
            door.fail(way)
        for _ in range(2):
            admin.pexpire("name", 100_000)
            clock(11)
            eventually(lambda: 0 < admin.pttl("name") <= 30_000, timeout=10, what="the lease is renewed")
            eventually(lambda: lock.left() > 20)
    assert not admin.exists("name")


@pytest.fixture
def occupied(engine_of, door, admin):
    """An engine whose only connection waits for a reply."""
    engine = engine_of(door.url)
    ask(engine, EXISTS)
    admin.client_pause(30_000, all=False)
    held = InBackground(lambda: attempt(engine, key=b"other", limit=30))
    eventually(lambda: admin.info("clients")["blocked_clients"])
    yield engine
    admin.client_unpause()
    held.result()


def test_a_caller_that_waits_in_vain_is_told_the_words_of_the_refusal(occupied, door):
    door.fail("other words")
    eventually(lambda: causes(ask(occupied, EXISTS, limit=0.2)) == [NO_FREE_CONNECTION_ERROR + WORDS])


@pytest.mark.parametrize("way", ["other words", "hang-up"])
def test_connections_are_opened_again_when_they_work(occupied, door, clock, way):
    door.fail(way)
    eventually(lambda: causes(ask(occupied, EXISTS, limit=0.2))[0].startswith(NO_FREE_CONNECTION_ERROR))

    door.way = None
    eventually(lambda: said(ask(occupied, EXISTS, limit=0.5)) == [NO])


@pytest.mark.parametrize("way", ["other words", "hang-up"])
def test_one_failed_connect_is_retried_after_a_short_backoff(occupied, door, clock, way):
    door.fail(way)
    ask(occupied, EXISTS, limit=2)
    assert len(door.kept_waiting) == 1

    door.way = None
    clock(0.1)
    assert said(ask(occupied, EXISTS, limit=2)) == [NO]


@pytest.mark.slow
def test_a_call_that_tries_a_silent_server_again_has_time_left_to_share(engine_kind, door, clock):
    with closing(Actors("tasks", engine_kind)) as tasks:
        of_task = tasks.lock_on(door.url)
        of_thread = redbolt.Lock(door.url, "name", engine=engine_kind, node_timeout=2)

        def is_answered():
            with suppress(redbolt.NodesUnavailable):
                return not of_thread.locked()

        assert not of_task.locked()
        door.fail("silence")
        eventually(is_answered, timeout=10)
        assert not of_task.locked()  # the event loop has the connection again

        clock(2)
        tries = len(door.kept_waiting)
        assert is_answered()
        assert len(door.kept_waiting) == tries + 1


def test_without_a_connection_the_error_has_the_words_of_the_refusal(engine_kind, door):
    door.fail("other words")
    with pytest.raises(redbolt.NodesUnavailable, match=WORDS):
        redbolt.Lock(door.url, "name", engine=engine_kind).acquire(blocking=False)


def test_a_refused_process_gives_its_spare_connections_back(engine_of, valkey, admin):
    engine = engine_of(valkey.url)
    ask(engine, EXISTS)
    before = admin.info("clients")["connected_clients"]
    with client_limit(valkey.url, 5) as limiter:
        refusals = limiter.info("stats")["rejected_connections"]
        limiter.client_pause(30_000, all=False)
        burst = [InBackground(lambda n=n: attempt(engine, b"%d" % n, None, limit=30)) for n in range(10)]
        eventually(lambda: limiter.info("stats")["rejected_connections"] > refusals)
        limiter.client_unpause()
        for call in burst:
            call.result()

        eventually(lambda: limiter.info("clients")["connected_clients"] <= before + 2)
