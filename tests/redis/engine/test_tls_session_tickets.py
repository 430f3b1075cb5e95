"""The library's own redis-py clients work when TLS 1.3 session tickets arrive before their first command."""

from __future__ import annotations

import select
import ssl
from collections.abc import Iterator
from typing import Any

import pytest
import redis.sentinel

import redbolt
from redbolt import admin
from redbolt._cli.doctor import examine_nodes
from redbolt._tools.admin.servers import servers
from redbolt.local import LocalNode, LocalSentinels
from tests.redis.engine.test_tls import certificate, front  # noqa: F401
from tests.support.clients import SLACK, client_list, eventually, raw
from tests.support.tls import Certificate, TlsProxy

pytestmark = pytest.mark.optional  # needs the openssl command


@pytest.fixture(autouse=True)
def _tickets_come_first(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Delay each client until its session tickets have arrived, as another thread holding the GIL would."""
    wrap = ssl.SSLContext.wrap_socket
    arrivals: list[bool] = []

    def wrap_and_wait(*args: Any, **options: Any) -> ssl.SSLSocket:
        sock = wrap(*args, **options)
        if not sock.server_side:
            arrivals.append(bool(select.select([sock], [], [], 5 * SLACK)[0]))
        return sock

    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", wrap_and_wait)
    yield
    assert any(arrivals), "the server has sent no TLS session tickets"


@pytest.fixture
def sentinel(certificate: Certificate) -> Iterator[tuple[LocalSentinels, TlsProxy]]:  # noqa: F811
    with LocalSentinels(1, 1, down_after=20) as group, TlsProxy(group.sentinels[0], certificate) as tls:
        yield group, tls
        redbolt.close()


@pytest.mark.gate
def test_admin_who_works_with_early_session_tickets(valkey: LocalNode, front: TlsProxy) -> None:  # noqa: F811
    raw(valkey, "SET", "order", "token", "EX", 60)
    [held] = admin.who(front.url, "order")
    assert not held.error
    assert held.token == "token"


def test_doctor_finds_no_problem_with_early_session_tickets(front: TlsProxy) -> None:  # noqa: F811
    [found] = examine_nodes(front.url)
    assert found["problems"] == []


def test_a_connection_that_the_server_has_closed_is_replaced(valkey: LocalNode, front: TlsProxy) -> None:  # noqa: F811
    with servers(front.url) as [server]:
        first = server.client.client_id()
        [connection] = server.client.connection_pool._available_connections
        raw(valkey, "CLIENT", "KILL", "ID", first)
        eventually(lambda: select.select([connection._sock], [], [], 0)[0])
        assert server.client.client_id() != first


@pytest.mark.slow
def test_sentinel_discovery_works_with_early_session_tickets(
    engine_kind: str, sentinel: tuple[LocalSentinels, TlsProxy]
) -> None:
    group, tls = sentinel
    options = {"ssl": True, "ssl_ca_certs": tls.ca}
    client = redis.sentinel.Sentinel([(tls.host, tls.port)], sentinel_kwargs=options).master_for("main")
    with redbolt.Lock(client, "order", blocking=False, engine=engine_kind):
        assert raw(group.primary, "EXISTS", "order")


@pytest.mark.slow
def test_sentinel_listener_subscribes_with_early_session_tickets(
    sentinel: tuple[LocalSentinels, TlsProxy],
) -> None:
    group, tls = sentinel
    options = {"ssl": True, "ssl_ca_certs": tls.ca}
    client = redis.sentinel.Sentinel([(tls.host, tls.port)], sentinel_kwargs=options).master_for("main")
    with redbolt.Lock(client, "order", blocking=False):
        eventually(lambda: any(each["sub"] == "2" for each in client_list(group.sentinels[0])))
