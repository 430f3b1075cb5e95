"""The connection settings that a node copies from a client are comparable where possible, immutable, and show
no secrets.
"""

from __future__ import annotations

import copy
import gc
import pickle
from typing import Any

import pytest
import redis
import redis.connection
import valkey

import redbolt
from redbolt import Lock, LockError, Node, RedLock, SetupError
from redbolt._redis.engine import engine_for
from redbolt.local import LocalNode
from tests.support.clients import UserDefinedConnection, raw
from tests.support.requests import by_command
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode

SECRET = "sésame"


class Provider(redis.CredentialProvider):
    """A credential provider with a fixed password."""

    def get_credentials(self) -> tuple[str, str]:
        return "ann", SECRET


def custom_client(node: Any, **settings: Any) -> redis.Redis:
    pool = redis.ConnectionPool(
        connection_class=UserDefinedConnection, host=node.host, port=node.port, **settings
    )
    return redis.Redis(connection_pool=pool)


# ---- equality and immutability ----


@pytest.mark.slow
def test_equal_clients_share_their_connections() -> None:
    provider = Provider()
    options: dict[str, Any] = {"socket_keepalive_options": (1, 2)}
    for make in (
        lambda: redis.Redis("example.org", ssl=True, password=SECRET),
        lambda: valkey.Valkey("example.org", ssl=True, password=SECRET),
        lambda: redis.Redis("example.org", credential_provider=provider),
        lambda: redis.Redis("example.org", credential_provider=provider, **options),
        lambda: redis.Redis(connection_pool=redis.ConnectionPool(connection_class=UserDefinedConnection)),
        lambda: redis.Redis.from_url("rediss://example.org?ssl_cert_reqs=none"),
    ):
        one, other = Node.from_client(make()), Node.from_client(make())
        assert one == other
        assert hash(one) == hash(other)
        assert engine_for((one,)) is engine_for((other,))


@pytest.mark.slow
def test_different_clients_do_not_share_their_connections() -> None:
    nodes = [
        Node.from_client(client)
        for client in (
            redis.Redis("example.org"),
            redis.Redis("example.org", ssl=True),
            redis.Redis("example.org", ssl=True, ssl_cert_reqs="none"),
            redis.Redis("example.org", ssl=True, password="other"),
            redis.Redis("example.org", credential_provider=Provider()),
            redis.Redis("example.org", credential_provider=Provider()),
            redis.Redis("example.org", credential_provider=Provider(), socket_keepalive_options={1: 2}),
            redis.Redis("example.org", redis_connect_func=print),
        )
    ]
    assert len(set(nodes)) == len(nodes)


@pytest.mark.slow
def test_unhashable_client_options_are_kept_alive() -> None:
    def node() -> Node:
        return Node.from_client(custom_client(Node(), socket_keepalive_options={1: 2}))

    nodes = [node() for _ in range(20)]
    gc.collect()
    assert len(set(nodes)) == 20


@pytest.mark.slow
def test_node_is_unaffected_by_later_changes_to_its_client() -> None:
    client = redis.Redis("example.org", ssl=True)
    node = Node.from_client(client)
    before = hash(node)
    client.connection_pool.connection_kwargs["host"] = "elsewhere"
    assert (hash(node), node.host) == (before, "example.org")
    assert Node.from_client(client) != node
    assert node.dialer is not None
    with pytest.raises(AttributeError):
        node.dialer.what = "x"  # type: ignore[misc]
    for clone in (copy.copy(node), copy.deepcopy(node), pickle.loads(pickle.dumps(node))):
        assert clone == node


@pytest.mark.slow
def test_same_server_with_different_connection_settings_is_rejected_as_a_duplicate() -> None:
    for other in (
        "redis://example.org",
        redis.Redis("example.org", ssl=True),
        custom_client(Node("example.org")),
    ):
        with pytest.raises(ValueError, match="same server is listed twice"):
            RedLock(["rediss://example.org", other], "name")


# ---- secrets ----


@pytest.mark.slow
def test_password_never_appears_in_reprs_errors_or_logs(
    valkey: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    wrong_credentials = {"username": "ann", "password": "seesame-seesame"}
    raw(valkey, "ACL", "SETUSER", "ann", "on", f">{SECRET}", "~*", "+@all")
    client = custom_client(valkey, **wrong_credentials)
    lock = Lock(client, "name")
    texts = [repr(lock), str(redbolt.engine(lock)), repr(lock.nodes), str(lock.nodes[0].dialer)]
    texts += [lock.nodes[0].address, repr(lock._lock_engine), repr(lock.__dict__)]
    with pytest.raises(LockError) as caught:
        lock.acquire(blocking=False)
    texts += [str(caught.value), repr(caught.value), repr(caught.value.causes), caplog.text]
    with pytest.raises(ValueError) as refused:
        Lock(client, "name", engine="native")
    texts.append(str(refused.value))
    assert not [text for text in texts if "seesame" in text]


@pytest.mark.slow
def test_provider_password_echoed_by_the_server_is_redacted() -> None:
    echo = error(f"ERR unknown command `AUTH`, with args beginning with: `ann`, `{SECRET}`")
    with ScriptedNode(answer=by_command(AUTH=echo)) as server:
        client = redis.Redis(server.host, server.port, credential_provider=Provider())
        with pytest.raises(SetupError, match="unknown command") as caught:
            Lock(client, "name").acquire(blocking=False)
        assert SECRET not in str(caught.value)
