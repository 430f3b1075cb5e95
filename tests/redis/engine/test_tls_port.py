"""If a URL's scheme (``redis://`` or ``rediss://``) does not fit the port, the error suggests the other."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import redis

from redbolt import Lock, Node, NodesUnavailable, RedLock, SetupError
from redbolt.local import LocalNode
from tests.support.clients import eventually
from tests.support.tls import Certificate, TlsProxy


def connection_for(url: str) -> Any:
    dialer = Node.from_url(url).dialer
    assert dialer is not None
    return dialer.make()


@pytest.mark.slow
def test_rediss_url_to_a_plain_port_suggests_the_redis_scheme(valkey: LocalNode) -> None:
    url = valkey.url.replace("redis://", "rediss://")
    with pytest.raises(redis.ConnectionError, match="no TLS: use a redis:// URL instead of rediss://"):
        connection_for(url).connect()

    def suggests_plain_url() -> bool:
        with pytest.raises((SetupError, NodesUnavailable)) as caught:
            Lock(url, "name").acquire(blocking=False)
        return caught.type is SetupError and "use a redis:// URL" in str(caught.value)

    eventually(suggests_plain_url, 10, "a SetupError suggests a redis:// URL")


@pytest.mark.timing
def test_first_acquire_already_reports_that_the_port_has_no_tls(engine_kind, valkey):
    with pytest.raises(SetupError, match="this port has no TLS"):
        RedLock([valkey.url.replace("redis://", "rediss://")], "name", engine=engine_kind).acquire(
            blocking=False
        )


@pytest.mark.optional  # needs the openssl command
def test_redis_url_to_a_tls_port_suggests_the_rediss_scheme(
    engine_kind: str, valkey: LocalNode, tmp_path: Path
) -> None:
    with TlsProxy(valkey, Certificate(tmp_path)) as front:
        with pytest.raises(NodesUnavailable, match="expects TLS, the URL must begin with rediss://"):
            Lock(f"redis://{front.host}:{front.port}", "name", engine=engine_kind).acquire(blocking=False)


@pytest.mark.optional  # needs the openssl command
def test_a_slow_tls_handshake_is_retried_with_the_full_timeout(
    valkey: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the first handshake exceeds its short timeout, a second one gets the client's full timeout."""
    monkeypatch.setattr("redbolt._redis.clients.tls_port._FIRST_HANDSHAKE_TIMEOUT", 1e-6)
    with TlsProxy(valkey, Certificate(tmp_path)) as front:
        connection = connection_for(f"rediss://{front.host}:{front.port}?ssl_ca_certs={front.ca}")
        connection.connect()
        assert connection.socket_timeout != 1e-6
        connection.disconnect()


def test_the_error_suggests_tls_only_if_every_connection_was_reset() -> None:
    ended, refused = {"a": "Connection reset by peer"}, {"a": "Connection refused"}
    assert "rediss://" in str(NodesUnavailable("no", "name", ended))
    assert "rediss://" not in str(NodesUnavailable("no", "name", refused))
    assert "rediss://" not in str(NodesUnavailable("no", "name", {**ended, "b": "Connection refused"}))
