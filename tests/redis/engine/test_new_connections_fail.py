"""If a server accepts no new connections, for whatever reason, the process keeps using its open ones."""

import socket
from contextlib import closing, suppress

import pytest
import redis

import redbolt
from redbolt._redis.engine.contract import NO_FREE_CONNECTION_ERROR
from redbolt._redis.protocol.commands import EXISTS
from redbolt._redis.protocol.quorum import NO
from tests.support.actors import Actors, each_api
from tests.support.client_limit import client_limit
from tests.support.clients import eventually
from tests.support.middlebox import Middlebox
from tests.support.requests import InBackground, attempt, causes, node_votes, send_request

REFUSAL_MESSAGE = "ERR max concurrent connections exceeded"
FAILURE_MODES = ["other words", "hang-up", "silence", "closed port", "new password"]


class RefusingProxy(Middlebox):
    """A proxy that keeps forwarding open connections, but fails new ones in the mode passed to `fail`."""

    def __init__(self, node):
        self.mode = None
        self.failed_clients = []
        super().__init__(node)

    def fail(self, mode):
        if mode == "closed port":
            with self._lock:
                self._selector.unregister(self._listener)
                self._listener.close()
        else:
            self.mode = mode

    def _accept(self):
        if self.mode is None:
            super()._accept()
            return
        client, _ = self._listener.accept()
        self.failed_clients.append(client)
        if self.mode == "other words":
            client.sendall(f"-{REFUSAL_MESSAGE}\r\n".encode())
        if self.mode != "silence":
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
def refusing_proxy(valkey, admin):
    with RefusingProxy(valkey) as made:
        yield made
    for client in made.failed_clients:
        client.close()


@each_api
@pytest.mark.parametrize("has_password", [False, True])
@pytest.mark.parametrize("mode", FAILURE_MODES)
def test_a_lease_is_renewed_and_released_however_new_connections_fail(
    actors, refusing_proxy, admin, clock, mode, has_password
):
    """Without a password, a command is already in flight when the connection fails."""
    if has_password:
        admin.config_set("requirepass", "old")
    url = refusing_proxy.url.replace("//", "//:old@") if has_password else refusing_proxy.url
    lock = actors.lock_on(url, timeout=None, node_timeout=0.8)

    with lock:
        if mode == "new password":
            admin.config_set("requirepass", "new")
        else:
            refusing_proxy.fail(mode)
        for _ in range(2):
            admin.pexpire("name", 19_000)
            clock(11)
            eventually(lambda: admin.pttl("name") > 19_000, timeout=10, what="the lease is renewed")
            eventually(lambda: lock.left() > 20)
    assert not admin.exists("name")


@pytest.fixture
def busy_engine(engine_of, refusing_proxy, admin):
    """An engine whose only connection waits for a reply."""
    engine = engine_of(refusing_proxy.url)
    send_request(engine, EXISTS)
    admin.client_pause(30_000, all=False)
    held = InBackground(lambda: attempt(engine, key=b"other", limit=30))
    eventually(lambda: admin.info("clients")["blocked_clients"])
    yield engine
    admin.client_unpause()
    held.result()


def test_timeout_while_waiting_for_a_connection_quotes_the_servers_refusal(busy_engine, refusing_proxy):
    refusing_proxy.fail("other words")
    eventually(
        lambda: (
            causes(send_request(busy_engine, EXISTS, limit=0.2))
            == [NO_FREE_CONNECTION_ERROR + REFUSAL_MESSAGE]
        )
    )


@pytest.mark.parametrize("mode", ["other words", "hang-up"])
@pytest.mark.heavy
def test_new_connections_are_opened_once_the_server_accepts_them_again(
    busy_engine, refusing_proxy, clock, mode
):
    refusing_proxy.fail(mode)
    eventually(
        lambda: causes(send_request(busy_engine, EXISTS, limit=0.2))[0].startswith(NO_FREE_CONNECTION_ERROR)
    )

    refusing_proxy.mode = None
    eventually(lambda: node_votes(send_request(busy_engine, EXISTS, limit=0.5)) == [NO])


@pytest.mark.parametrize("mode", ["other words", "hang-up"])
def test_one_failed_connect_is_retried_after_a_short_backoff(busy_engine, refusing_proxy, clock, mode):
    refusing_proxy.fail(mode)
    send_request(busy_engine, EXISTS, limit=2)
    assert len(refusing_proxy.failed_clients) == 1

    refusing_proxy.mode = None
    clock(0.1)
    assert node_votes(send_request(busy_engine, EXISTS, limit=2)) == [NO]


@pytest.mark.slow
def test_call_whose_connect_hangs_still_has_time_to_borrow_a_connection(engine_kind, refusing_proxy, clock):
    with closing(Actors("tasks", engine_kind)) as tasks:
        task_lock = tasks.lock_on(refusing_proxy.url)
        thread_lock = redbolt.Lock(refusing_proxy.url, "name", engine=engine_kind, node_timeout=2)

        def is_answered():
            with suppress(redbolt.NodesUnavailable):
                return not thread_lock.locked()

        assert not task_lock.locked()
        refusing_proxy.fail("silence")
        eventually(is_answered, timeout=10)
        assert not task_lock.locked()  # moves the only connection back to the event loop

        clock(2)
        tries = len(refusing_proxy.failed_clients)
        assert is_answered()
        assert len(refusing_proxy.failed_clients) == tries + 1


def test_error_quotes_the_servers_refusal_if_there_is_no_connection(engine_kind, refusing_proxy):
    refusing_proxy.fail("other words")
    with pytest.raises(redbolt.NodesUnavailable, match=REFUSAL_MESSAGE):
        redbolt.Lock(refusing_proxy.url, "name", engine=engine_kind).acquire(blocking=False)


@pytest.mark.heavy
def test_process_closes_its_spare_connections_after_hitting_maxclients(engine_of, valkey, admin):
    engine = engine_of(valkey.url)
    send_request(engine, EXISTS)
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
