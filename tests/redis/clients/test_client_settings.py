"""Client settings: each one is honoured, the engine is chosen accordingly, and no secret is shown."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import glide
import pytest
import redis
import redis.asyncio.connection
import redis.connection
import valkey
import valkey.asyncio.connection
import valkey.connection

import redbolt
from redbolt import Lock, Node, NodesUnavailable, RedLock, SetupError
from redbolt._redis.clients.node import as_node
from redbolt.compat.redis_py import Lock as RedisPyLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import client_list, eventually, raw
from tests.support.scripted_node import ScriptedNode

SECRET = "sésame"


@pytest.fixture
def acl_server(node: LocalNode) -> LocalNode:
    """A server with the ACL user "ann"."""
    raw(node, "ACL", "SETUSER", "ann", "on", "resetpass", f">{SECRET}", "~*", "+@all")
    return node


def use_lock(lock: Lock) -> None:
    with lock:
        assert lock.owned()
        lock.extend(1)
    assert not lock.locked()


def forbid_pool_use(client: Any) -> Any:
    """Make any use of the client's connection pool an error."""

    def fail(*args: object, **kwargs: object) -> None:
        raise AssertionError("the client's own pool was used")

    for name in ("get_connection", "make_connection", "release"):
        setattr(client.connection_pool, name, fail)
    return client


# ---- settings that both engines honour ----


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("transport", ["tcp", "unix"])
def test_lock_connects_with_the_clients_db_user_name_and_protocol(
    engine_kind: str, acl_server: LocalNode, client_class: Any, protocol: int, transport: str
) -> None:
    address = (
        {"host": acl_server.host, "port": acl_server.port}
        if transport == "tcp"
        else {"unix_socket_path": acl_server.unix_path}
    )
    settings: dict[str, Any] = {
        "username": "ann",
        "password": SECRET,
        "db": 3,
        "client_name": "me",
        "protocol": protocol,
    }
    client = forbid_pool_use(client_class(**address, **settings, decode_responses=protocol == 3))
    lock = Lock(as_node(client), "name", engine=engine_kind)
    with lock:
        connections = [client_info for client_info in client_list(acl_server) if client_info["name"] == "me"]
        seen = [
            (client_info["db"], client_info["user"], client_info.get("resp", str(protocol)))
            for client_info in connections
        ]
        assert seen == [("3", "ann", str(protocol))]
        assert (acl_server.unix_path in connections[0]["addr"] + connections[0]["laddr"]) == (
            transport == "unix"
        )
        assert redbolt.engine(lock).name == engine_kind
    use_lock(lock)
    pool = client.connection_pool
    assert not getattr(pool, "_created_connections", 0)
    assert not pool._in_use_connections
    assert not pool._available_connections


@pytest.mark.parametrize("pool_class", ["ConnectionPool", "BlockingConnectionPool", "own"])
def test_any_pool_class_provides_settings_without_being_used(
    engine_kind: str, node: LocalNode, client_class: Any, pool_class: str
) -> None:
    module = sys.modules[client_class.__module__.replace(".client", ".connection")]
    base = module.ConnectionPool if pool_class == "own" else getattr(module, pool_class)

    class CustomPool(base):  # type: ignore[valid-type, misc]
        pass

    pool = (CustomPool if pool_class == "own" else base)(host=node.host, port=node.port, db=2)

    class CustomClient(client_class):  # type: ignore[misc]
        pass

    for client in (client_class(connection_pool=pool), CustomClient(connection_pool=pool)):
        use_lock(Lock(as_node(forbid_pool_use(client)), "name", engine=engine_kind))
        assert Node.from_client(client) == Node(node.host, node.port, db=2)


def test_from_client_accepts_the_same_argument_types_as_redis_py(client_class: Any) -> None:
    address = {"host": "example.org", "port": "7000", "db": "3"}
    client = client_class(**address, password=SECRET.encode(), username=b"ann", socket_timeout=0.3)
    node = Node.from_client(client)
    assert (node.address, node.db, node.username, node.password) == ("example.org:7000", 3, "ann", SECRET)
    assert node.socket_timeout == 0.3
    path = Path("/run/v.sock")
    assert Node.from_client(client_class(unix_socket_path=path)).path == "/run/v.sock"
    empty = Node.from_client(client_class(host="example.org", password="", username=""))
    assert (empty.password, empty.username) == (None, None)


def test_equivalent_client_and_url_give_equal_nodes() -> None:
    for client in (redis.Redis("example.org"), redis.Redis("example.org", health_check_interval=9)):
        assert Node.from_client(client) == Node.from_url("redis://example.org")


def test_only_a_short_connect_timeout_is_copied_from_the_client(client_class: Any) -> None:
    assert Node.from_client(client_class(socket_connect_timeout=0.2)).connect_timeout == 0.2
    assert Node.from_client(client_class(socket_connect_timeout=7)).connect_timeout is None


# For each setting: the client's arguments, how to read the effect, and the expected value. Guards against
# silently ignored arguments, as in redis-py issue 498.
SETTING_EFFECTS: dict[str, tuple[dict[str, Any], Callable[[Node], object], object]] = {
    "host": ({"host": "example.org"}, lambda node: node.host, "example.org"),
    "port": ({"port": 7000}, lambda node: node.port, 7000),
    "path": ({"unix_socket_path": "/run/v"}, lambda node: node.path, "/run/v"),
    "db": ({"db": 3}, lambda node: node.handshake()[-1], (b"SELECT", b"3")),
    "username": ({"username": "ann"}, lambda node: node.handshake()[-1], (b"AUTH", b"ann", b"")),
    "password": ({"password": "p"}, lambda node: node.handshake()[-1], (b"AUTH", b"p")),
    "client_name": ({"client_name": "me"}, lambda node: node.handshake()[-1], (b"CLIENT", b"SETNAME", b"me")),
    "protocol": ({"protocol": 3}, lambda node: node.handshake()[0], (b"HELLO", b"3")),
    "socket_timeout": (
        {"socket_timeout": 0.2},
        lambda node: Lock(node, "x")._lock_spec.node_timeout_ns,
        200_000_000,
    ),
    "connect timeout": ({"socket_connect_timeout": 0.1}, lambda node: node.connect_timeout, 0.1),
    "ssl": ({"ssl": True}, lambda node: node.dialer.tls.verifies, True),
}


@pytest.mark.parametrize("setting", SETTING_EFFECTS)
@pytest.mark.heavy
def test_no_setting_of_a_client_is_ignored(client_class: Any, setting: str) -> None:
    given, read_effect, expected = SETTING_EFFECTS[setting]
    assert read_effect(Node.from_client(client_class(**given))) == expected


@pytest.mark.slow
def test_valkey_py_is_not_imported_for_a_redis_py_client() -> None:
    code = """
import sys, redis, redbolt
lock = redbolt.Lock(redis.Redis(port=1), "name")
try:
    redbolt.Lock(object(), "name")
except TypeError:
    print("valkey" in sys.modules, "ssl" in sys.modules and "redbolt._redis.pure.tls" in sys.modules)
"""
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert run.stdout.split() == ["False", "False"]


# ---- settings that only the client's own connection class honours ----


class CustomConnection(redis.connection.Connection):
    """A custom connection class that sets a client name."""

    def on_connect(self) -> None:
        super().on_connect()
        self.send_command("CLIENT", "SETNAME", f"own-{self.label()}")
        self.read_response()

    def on_connect_check_health(self, check_health: bool = True) -> None:  # newer redis-py calls this
        super().on_connect_check_health(check_health=check_health)
        self.send_command("CLIENT", "SETNAME", f"own-{self.label()}")
        self.read_response()

    def label(self) -> str:
        return "redis"


class CustomValkeyConnection(valkey.connection.Connection):
    def on_connect(self) -> None:
        super().on_connect()
        self.send_command("CLIENT", "SETNAME", "own-valkey")
        self.read_response()


class RotatingProvider(redis.CredentialProvider):
    """A credential provider whose password changes."""

    def __init__(self, password: str) -> None:
        self.password = password
        self.calls = 0

    def get_credentials(self) -> tuple[str, str]:
        self.calls += 1
        return "ann", self.password


def custom_client(node: Any, connection_class: Any = CustomConnection, **settings: Any) -> redis.Redis:
    pool = redis.ConnectionPool(connection_class=connection_class, host=node.host, port=node.port, **settings)
    return redis.Redis(connection_pool=pool)


@pytest.mark.parametrize("protocol", [2, 3])
def test_custom_connection_class_is_used_by_the_pure_engine(node: LocalNode, protocol: int) -> None:
    lock = Lock(forbid_pool_use(custom_client(node, db=4, protocol=protocol)), "name")
    reason = "the client's connection class CustomConnection is supported only by the pure engine"
    assert redbolt.engine(lock) == ("pure", reason)
    with lock:
        connections = [client_info for client_info in client_list(node) if client_info["name"] == "own-redis"]
        assert [
            (client_info["db"], client_info.get("resp", str(protocol))) for client_info in connections
        ] == [("4", str(protocol))]
    use_lock(lock)


def test_custom_connection_class_of_valkey_py_is_used(node: LocalNode) -> None:
    pool = valkey.ConnectionPool(connection_class=CustomValkeyConnection, host=node.host, port=node.port)
    with Lock(forbid_pool_use(valkey.Valkey(connection_pool=pool)), "name") as lock:
        assert "CustomValkeyConnection" in redbolt.engine(lock).reason
        assert [client_info["name"] for client_info in client_list(node) if client_info["name"]] == [
            "own-valkey"
        ]


@pytest.mark.parametrize("client_class", [redis.Redis, redis.asyncio.Redis], ids=["threads", "asyncio"])
@pytest.mark.parametrize("protocol", [2, 3])
def test_a_credential_provider_is_asked_for_each_connection(
    acl_server: LocalNode, protocol: int, client_class: Any
) -> None:
    provider = RotatingProvider(SECRET)
    settings = {"credential_provider": provider, "protocol": protocol}
    client = forbid_pool_use(client_class(host=acl_server.host, port=acl_server.port, **settings))
    lock = Lock(as_node(client), "name")
    assert "a credential provider" in redbolt.engine(lock).reason
    use_lock(lock)
    assert provider.calls == 1
    raw(acl_server, "ACL", "SETUSER", "ann", "resetpass", ">changed")
    provider.password = "changed"
    raw(acl_server, "CLIENT", "KILL", "USER", "ann")
    eventually(lambda: lock.acquire(blocking_timeout=2))
    lock.release()
    assert provider.calls >= 2
    provider.password = "wrong-again"
    raw(acl_server, "CLIENT", "KILL", "USER", "ann")
    with pytest.raises(SetupError, match="AuthenticationError") as caught:
        lock.acquire(blocking_timeout=5)
    assert "wrong-again" not in str(caught.value)


@pytest.mark.parametrize("client_class", [redis.Redis, valkey.Valkey])
def test_a_connect_function_runs_on_the_pure_engine(node: LocalNode, client_class: Any) -> None:
    def connect_func(connection: Any) -> None:
        connection.on_connect()
        connection.send_command("CLIENT", "SETNAME", "by-function")
        connection.read_response()

    library = client_class.__module__.split(".")[0]
    option = f"{library}_connect_func"
    client = forbid_pool_use(client_class(node.host, node.port, **{option: connect_func}))
    with Lock(as_node(client), "name") as lock:
        assert redbolt.engine(lock).reason == f"the client's {option} is supported only by the pure engine"
        assert [client_info["name"] for client_info in client_list(node) if client_info["name"]] == [
            "by-function"
        ]


def test_redlock_with_one_custom_connection_uses_the_pure_engine(valkeys: LocalNodes) -> None:
    lock = RedLock([valkeys[0].url, custom_client(valkeys[1]), valkeys[2].unix_url], "name", node_timeout=2)
    assert redbolt.engine(lock).name == "pure"
    use_lock(lock)


# ---- asyncio-only settings ----


class CustomAsyncConnection(redis.asyncio.connection.Connection):
    pass


class AsyncOnlyProvider(redis.CredentialProvider):
    """A credential provider that returns the password from a coroutine."""

    async def get_credentials_async(self) -> tuple[str, str]:
        return "ann", SECRET


class CoroutineProvider(valkey.CredentialProvider):
    async def get_credentials(self) -> tuple[str, str]:  # type: ignore[override]
        return "ann", SECRET


async def connect_func(connection: Any) -> None:
    await connection.on_connect()


@pytest.mark.parametrize("forced", [None, "pure"])
@pytest.mark.parametrize(
    ("reason", "make"),
    [
        (
            "CustomAsyncConnection",
            lambda port: redis.asyncio.ConnectionPool(connection_class=CustomAsyncConnection, port=port),
        ),
        ("redis_connect_func", lambda port: redis.asyncio.Redis(port=port, redis_connect_func=connect_func)),
        (
            "valkey_connect_func",
            lambda port: valkey.asyncio.Valkey(port=port, valkey_connect_func=connect_func),
        ),
        (
            "AsyncOnlyProvider lacks",
            lambda port: redis.asyncio.Redis(port=port, credential_provider=AsyncOnlyProvider()),
        ),
        (
            "CoroutineProvider lacks",
            lambda port: valkey.asyncio.Valkey(port=port, credential_provider=CoroutineProvider()),
        ),
        ("unexpected", lambda port: redis.asyncio.ConnectionPool(port=port, parser_class=1, new=2)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_asyncio_only_client_settings_raise_value_error(reason: str, make: Any, forced: str | None) -> None:
    with ScriptedNode() as server:
        client = make(server.port)
        if not hasattr(client, "connection_pool"):
            client = redis.asyncio.Redis(connection_pool=client)
        for refuse in (lambda: Lock(as_node(client), "name", engine=forced), lambda: as_node(client)):
            with pytest.raises(ValueError, match=reason):
                refuse()
        assert not server.peers


def test_asyncio_clients_connection_class_maps_to_the_sync_class(client_class: Any) -> None:
    """The connection class of an asyncio client is replaced by the synchronous one of the same library."""
    library = client_class.__module__.split(".")[0]
    settings: dict[str, Any] = {"ssl": True, "ssl_ca_certs": "no such file", "db": 3}
    node = as_node(client_class(host="example.org", **settings))
    assert node.dialer is not None
    assert node.dialer.connection_class is sys.modules[f"{library}.connection"].SSLConnection
    connection = node.dialer.make()
    assert (connection.host, connection.db, connection.ca_certs) == ("example.org", 3, "no such file")
    assert as_node(client_class(host="example.org", db=3)).dialer is None
    assert as_node(client_class(unix_socket_path="/run/v.sock")).dialer is None


# ---- engine selection and its reported reason ----


def pure_only_clients() -> list[tuple[str, Any]]:
    pool = redis.ConnectionPool(connection_class=CustomConnection)
    return [
        ("this TLS configuration", redis.Redis(ssl=True, ssl_validate_ocsp=True)),
        ("this TLS configuration", valkey.Valkey(ssl=True, ssl_validate_ocsp=True)),
        ("this TLS configuration", "rediss://example.org?ssl_validate_ocsp=True"),
        ("connection class CustomConnection", redis.Redis(connection_pool=pool)),
        ("a credential provider", redis.Redis(credential_provider=RotatingProvider(SECRET))),
        ("redis_connect_func", redis.Redis(redis_connect_func=print)),
        ("socket_type", redis.Redis(connection_pool=redis.ConnectionPool(socket_type=7))),
    ]


@pytest.mark.parametrize(("reason", "client"), pure_only_clients())
def test_forcing_the_native_engine_raises_for_pure_only_settings(
    reason: str, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    choice = redbolt.engine(Lock(as_node(client), "name"))
    assert choice.name == "pure"
    assert choice.reason.endswith(f"{reason} is supported only by the pure engine")
    assert redbolt.engine(Lock(as_node(client), "name", engine="pure")) == ("pure", "forced by engine=")
    with pytest.raises(ValueError, match=f"forced by engine=, but .*{reason}"):
        Lock(as_node(client), "name", engine="native")
    with pytest.raises(ValueError, match=f"forced by engine=, but .*{reason}"):
        RedLock(["redis://127.0.0.1:1", as_node(client)], "name", engine="native")
    monkeypatch.setenv("REDBOLT_ENGINE", "native")
    with pytest.raises(ValueError, match=f"forced by REDBOLT_ENGINE, but .*{reason}"):
        Lock(as_node(client), "name")


def test_client_rejected_by_the_native_engine_opens_no_connection() -> None:
    with ScriptedNode() as server:
        with pytest.raises(ValueError, match="native"):
            Lock(custom_client(server), "name", engine="native")
        assert not server.peers


def test_engine_function_reports_a_locks_engine_and_why_it_was_chosen(
    engine_kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = Lock("redis://127.0.0.1:1", "name", engine=engine_kind)
    assert redbolt.engine(lock) == (engine_kind, "forced by engine=")
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    by_environment = Lock("redis://127.0.0.1:1", "name")
    monkeypatch.delenv("REDBOLT_ENGINE")
    assert redbolt.engine(by_environment) == (
        engine_kind,
        "forced by REDBOLT_ENGINE",
    )  # the reason is recorded when the lock is created
    assert (
        redbolt.engine(engine_kind) == redbolt.engine(kind=engine_kind) == (engine_kind, "forced by engine=")
    )
    for other in (
        redbolt.ReentrantLock(Node(port=1), "name", engine=engine_kind),
        redbolt.Locker(Node(port=1), engine=engine_kind),
    ):
        assert redbolt.engine(other) == (engine_kind, "forced by engine=")
    assert redbolt.engine(RedisPyLock(redis.Redis(), "name", engine=engine_kind)).name == engine_kind
    with pytest.raises(TypeError, match="expected a redbolt lock"):
        redbolt.engine(object())  # type: ignore[arg-type]


def test_a_refused_connection_raises_nodes_unavailable(engine_kind: str) -> None:
    client = custom_client(Node(port=1)) if engine_kind == "pure" else redis.Redis(port=1)
    with pytest.raises(
        NodesUnavailable, match=os.strerror(111) if engine_kind == "native" else "ConnectionError"
    ):
        Lock(as_node(client), "name").acquire(blocking=False)


def test_clients_node_is_cached_until_its_settings_change() -> None:
    client = redis.Redis(port=7001)
    assert as_node(client) is as_node(client)
    client.connection_pool.connection_kwargs["port"] = 7002
    assert as_node(client) == Node(port=7002, socket_timeout=5)
    client.connection_pool.connection_class = redis.connection.SSLConnection
    assert as_node(client).dialer is not None
    with pytest.raises(TypeError, match="pipeline"):
        as_node(client.pipeline())


def test_glide_tls_configuration_enables_host_name_checking() -> None:
    given = glide.GlideClientConfiguration([glide.NodeAddress("example.org")], use_tls=True)
    assert as_node(given).dialer.make().check_hostname
