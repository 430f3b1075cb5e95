"""Nodes: URLs, plain clients, credentials, databases, unix sockets. No password is ever shown."""

from __future__ import annotations

import copy
import pickle
import ssl
import unittest.mock
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

import pytest
import redis
import redis.asyncio
import redis.cluster
import redis.sentinel
import valkey
import valkey.asyncio
import valkey.cluster
import valkey.sentinel

import redbolt
import redbolt.asyncio
from redbolt import Lock, LockError, Node, RedLock, SetupError
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, raw
from tests.support.lock_uses import use_all_operations

SECRET = "p@ss:w/rd?&#%é🔑"


@pytest.fixture(scope="module")
def auth_server() -> Iterator[LocalNode]:
    """A server with a password, and a user "ann" with the permissions that a lock needs, on some keys."""
    with LocalNodes(password=SECRET) as nodes:
        permissions = (
            "~ann:* +set +get +del +eval +evalsha +pexpire +pttl +exists +getrange +type +select +delifeq"
        )
        raw(nodes[0], "ACL", "SETUSER", "ann", "on", ">hers", "resetkeys", "-@all", *permissions.split())
        yield nodes[0]


# ---- URLs ----


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://localhost", Node()),
        ("redis://example.org", Node("example.org")),
        ("redis://example.org:7000", Node("example.org", 7000)),
        ("redis://example.org/3", Node("example.org", db=3)),
        ("redis://example.org?db=3", Node("example.org", db=3)),
        ("redis://[::1]:7000", Node("::1", 7000)),
        ("redis://:secret@example.org", Node("example.org", password="secret")),
        ("redis://ann:se%2Fcret@example.org", Node("example.org", username="ann", password="se/cret")),
        (
            "redis://example.org?username=ann&password=hers",
            Node("example.org", username="ann", password="hers"),
        ),
        ("unix:///run/valkey.sock", Node(path="/run/valkey.sock")),
        ("unix:///run/a%20b.sock?db=2", Node(path="/run/a b.sock", db=2)),
        ("unix://ann:hers@/run/v.sock", Node(path="/run/v.sock", username="ann", password="hers")),
        ("redis://example.org?socket_timeout=0.5", Node("example.org")),
        (
            "redis://example.org?protocol=3&health_check_interval=30&decode_responses=True",
            Node("example.org", protocol=3),
        ),
        (
            "redis://example.org?client_name=me&max_connections=5&socket_connect_timeout=1",
            Node("example.org", client_name="me", connect_timeout=1),
        ),
    ],
)
def test_a_url_gives_the_expected_node(url: str, expected: Node) -> None:
    node = Node.from_url(url)
    assert node == expected
    assert hash(node) == hash(expected)


def test_socket_timeout_is_parsed_from_the_url() -> None:
    assert Node.from_url("redis://example.org?socket_timeout=0.5").socket_timeout == 0.5
    assert Node.from_url("redis://example.org").socket_timeout is None


@pytest.mark.parametrize(
    ("url", "match"),
    [
        ("rediss://example.org?something=1", "something"),
        ("rediss://example.org?ssl_cert_reqs=some", "Certificate"),
        ("memcached://example.org", "invalid server URL"),
        ("http://example.org", "invalid server URL"),
        ("example.org:6379", "invalid server URL"),
        ("", "invalid server URL"),
        ("unix://", "path"),
        ("unix:///" + "x" * 107, "107"),
        ("redis://example.org:65536", "[Pp]ort"),
        ("redis://example.org:port", "[Pp]ort"),
        ("redis://example.org/-1", "db"),
        ("redis://example.org/2147483648", "db"),
        ("redis://example.org?ssl_cert_reqs=none", "ssl_cert_reqs"),
        ("redis://example.org?socket_timeout=0", "socket_timeout"),
        ("redis://example.org?socket_timeout=-1", "socket_timeout"),
        ("redis://example.org?socket_timeout=nan", "socket_timeout"),
        ("redis://example.org?something=1", "something"),
    ],
)
def test_invalid_url_raises_value_error(url: str, match: str) -> None:
    with pytest.raises(ValueError, match=match) as caught:
        Lock(url, "name")
    assert caught.type is ValueError


def full_error_text(error: BaseException | None) -> str:
    """All text of an error, and of the errors that are its cause or context."""
    texts = []
    while error is not None:
        texts += [repr(error), str(error), *getattr(error, "__notes__", ())]  # omits the traceback
        error = error.__cause__ or error.__context__
    return "".join(texts)


@pytest.mark.parametrize("secret", ["sesame", *(f"se{sign}same" for sign in "/@#?:[]%&=+ \u2100")])
@pytest.mark.parametrize("user", [":", "ann:", "", "x:1"])
@pytest.mark.heavy
def test_special_characters_in_a_url_password_are_parsed_or_rejected_without_leaking(
    secret: str, user: str
) -> None:
    """The password appears in no error message, repr or address."""
    outcomes: set[str] = set()
    texts: list[str] = []
    for scheme in ("redis", "rediss", "unix", "redis+sentinel", "valkey", "http"):
        for host in ("", "example.org", "example.org:6380", "[::1]:1", ":port", "example.org:99999"):
            for tail in ("", "/", "/0", "?db=1", "/1?client_name=a@b", "?something=1", "?ssl_cert_reqs=some"):
                try:
                    node = Node.from_url(f"{scheme}://{user}{secret}@{host}{tail}")
                except ValueError as error:
                    texts.append(full_error_text(error))
                else:
                    credentials = (
                        f"{node.username or ''}:{node.password}" if node.password else str(node.username)
                    )
                    assert credentials == unquote(user + secret)
                    assert "same" not in f"{node!r} {node.address} {Lock(node, 'name')!r}"
                    outcomes.add("works")
    assert "same" not in "".join(texts)
    if "[" not in secret:  # only some versions of urllib accept "[" in a password
        assert ("works" in outcomes) == (not set(secret) & set("/#?\u2100"))


@pytest.mark.parametrize(
    "url",
    [
        "redis://:se/same@example.org:6379/0",
        "redis://:12/same@example.org",
        "redis://:a@se/same@example.org:1/0",
        "redis://:se?same@example.org",
        "redis://:1?a=same@example.org",
        "redis://:se#same@example.org",
        "redis://same#b@example.org",
        "redis://:se[same@example.org",
        "rediss://ann:se/same@example.org",
        "unix://:se/same@/run/valkey.sock",
        "redis://:same:6379",
        "redis://example.org:6379:same",
    ],
)
def test_unescaped_delimiter_in_a_password_raises_an_error_about_percent_encoding(url: str) -> None:
    with pytest.raises(ValueError, match=r"percent-encoded.*quote\(password") as caught:
        Lock(url, "name")
    assert "same" not in full_error_text(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "http://ann:sesame@example.org",
        "rediss:///?sesame=1@2",
        "redis://example.org?password=sesame&something=1",
        "rediss://example.org?password=sesame&something=1",
        "rediss://example.org?ssl_cert_reqs=sesame",
        "rediss://example.org?ssl_min_version=sesame",
        "redis://example.org?protocol=sesame",
        "redis://example.org?port=sesame",
        "redis://example.org?db=sesame",
        "redis://example.org?socket_timeout=sesame",
        "redis://example.org?token-sesame=1",
    ],
)
def test_a_bad_url_shows_no_secret(url: str) -> None:
    with pytest.raises(ValueError) as caught:
        Node.from_url(url)
    assert "sesame" not in full_error_text(caught.value)


def test_user_name_without_a_password_is_redacted_as_a_secret() -> None:
    assert Node.from_url("redis://sesame@example.org").scrubbed("ERR no sesame") == "ERR no ***"


def test_at_sign_is_allowed_in_options_socket_paths_and_passwords() -> None:
    assert Node.from_url("redis://example.org?client_name=me@home").client_name == "me@home"
    assert Node.from_url("unix:///run/a@b.sock").path == "/run/a@b.sock"
    assert Node.from_url("unix://:p@ss@/run/a@b.sock").password == "p@ss"


# ---- Node ----


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"host": ""}, ValueError),
        ({"host": None}, ValueError),
        ({"host": b"example.org"}, TypeError),
        ({"port": "6379"}, TypeError),
        ({"port": True}, TypeError),
        ({"port": -1}, ValueError),
        ({"port": 65_536}, ValueError),
        ({"db": "0"}, TypeError),
        ({"db": -1}, ValueError),
        ({"db": 2**31}, ValueError),
        ({"path": ""}, ValueError),
        ({"path": b"/run/v.sock"}, TypeError),
        ({"path": "/run/" + "é" * 60}, ValueError),
        ({"username": 1}, TypeError),
        ({"password": b"secret"}, TypeError),
        ({"socket_timeout": 0}, ValueError),
        ({"socket_timeout": float("inf")}, ValueError),
        ({"socket_timeout": "1"}, TypeError),
        ({"socket_timeout": True}, TypeError),
        ({"connect_timeout": 0}, ValueError),
        ({"connect_timeout": "1"}, TypeError),
        ({"client_name": 1}, TypeError),
        ({"protocol": 4}, ValueError),
        ({"protocol": True}, ValueError),
        ({"dialer": redis.Redis}, TypeError),
    ],
)
def test_node_rejects_invalid_arguments(arguments: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error) as caught:
        Node(**arguments)
    assert caught.type is error


def test_node_is_immutable_and_equal_to_its_copies() -> None:
    node = Node("example.org")
    with pytest.raises(AttributeError):
        node.port = 1  # type: ignore[misc]
    for copied in (copy.deepcopy(node), pickle.loads(pickle.dumps(node))):
        assert copied == node
        assert hash(copied) == hash(node)


def test_node_address_formats_hosts_ipv6_and_unix_sockets() -> None:
    assert Node("example.org", 7000).address == "example.org:7000"
    assert Node("::1", 7000).address == "[::1]:7000"
    assert Node(path="/run/v.sock").address == "unix:/run/v.sock"


def test_locks_on_equal_nodes_share_their_connections(engine_kind: str, valkey: LocalNode) -> None:
    def connection_count() -> int:
        return int(raw(valkey, "INFO", "clients")["connected_clients"])

    before = connection_count()
    for i in range(5):
        with Lock(Node(valkey.host, valkey.port), f"name {i}", engine=engine_kind):
            pass
    assert connection_count() == before + 1


# ---- real servers ----


def test_locks_work_over_unix_sockets(engine_kind: str, nodes: LocalNodes) -> None:
    with Lock(nodes[0].unix_url, "name", engine=engine_kind):
        assert raw(nodes[0], "EXISTS", "name") == 1
        assert nodes[0].unix_path.encode() in raw(nodes[0].url, "CLIENT", "LIST")
    use_all_operations(Lock(nodes[0].unix_url, "name", engine=engine_kind))
    use_all_operations(
        RedLock([node.unix_url for node in nodes], "name", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
    )
    mixed = [node.unix_url if i % 2 else node.url for i, node in enumerate(nodes)]
    use_all_operations(RedLock(mixed, "name", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT))


def test_locks_in_different_databases_are_independent(engine_kind: str, node: LocalNode) -> None:
    with Lock(f"{node.url}/3", "name", engine=engine_kind) as lock:
        assert raw(f"{node.url}/3", "EXISTS", "name") == 1
        assert raw(node, "EXISTS", "name") == 0
        with Lock(node.url, "name", engine=engine_kind):
            assert lock.owned()
    use_all_operations(Lock(redis.Redis(port=node.port, db=5), "name", engine=engine_kind))
    use_all_operations(Lock(f"{node.unix_url}?db=7", "name", engine=engine_kind))


def test_lock_works_with_a_host_name(engine_kind: str, valkey: LocalNode) -> None:
    use_all_operations(Lock(f"redis://localhost:{valkey.port}", "name", engine=engine_kind))


def test_an_unknown_host_name_raises_nodes_unavailable(engine_kind: str) -> None:
    lock = Lock("redis://no-such-host.invalid", "name", engine=engine_kind, node_timeout=0.5)
    with pytest.raises(redbolt.NodesUnavailable, match=r"no-such-host\.invalid:6379"):
        lock.acquire(blocking=False)


def test_a_password_is_taken_from_a_url_a_node_or_a_client(engine_kind: str, auth_server: LocalNode) -> None:
    assert "w%2Frd" in auth_server.url
    use_all_operations(Lock(auth_server.url, "name", engine=engine_kind))
    use_all_operations(Lock(auth_server.unix_url, "name", engine=engine_kind))
    use_all_operations(
        Lock(Node(auth_server.host, auth_server.port, password=SECRET), "name", engine=engine_kind)
    )
    use_all_operations(
        Lock(
            Node(auth_server.host, auth_server.port, username="default", password=SECRET),
            "name",
            engine=engine_kind,
        )
    )
    with redis.Redis(auth_server.host, auth_server.port, password=SECRET, db=1) as client:
        use_all_operations(Lock(client, "name", engine=engine_kind))


def test_lock_works_for_a_user_with_minimal_permissions(engine_kind: str, auth_server: LocalNode) -> None:
    use_all_operations(
        Lock(f"redis://ann:hers@{auth_server.host}:{auth_server.port}", "ann:name", engine=engine_kind)
    )
    use_all_operations(
        Lock(
            f"redis://ann:hers@{auth_server.host}:{auth_server.port}/1",
            "name",
            prefix="ann:",
            engine=engine_kind,
        )
    )


@pytest.mark.parametrize(
    ("credentials", "name"),
    [
        (":wrong@", "name"),
        ("", "name"),
        ("nobody:x@", "name"),
        ("ann:wrong@", "ann:name"),
        ("ann:hers@", "name"),
    ],
)
def test_wrong_credentials_or_missing_permissions_raise_setup_error(
    engine_kind: str, auth_server: LocalNode, credentials: str, name: str
) -> None:
    lock = Lock(f"redis://{credentials}{auth_server.host}:{auth_server.port}", name, engine=engine_kind)
    for options in ({}, {"blocking": False}, {"blocking_timeout": 5}):
        with pytest.raises(SetupError) as caught:
            lock.acquire(**options)  # even a blocking acquire fails immediately
        text = str(caught.value)
        assert f"127.0.0.1:{auth_server.port}" in caught.value.causes
        assert any(word in text for word in ("WRONGPASS", "NOAUTH", "NOPERM"))
        for password in ("wrong@", ":x@", "hers"):
            assert password not in text
    assert raw(auth_server, "EXISTS", name) == 0


def test_nonexistent_database_raises_setup_error(engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(SetupError, match="DB index is out of range"):
        Lock(f"{valkey.url}/4000", "name", engine=engine_kind).acquire()
    assert raw(valkey, "DBSIZE") == 0


def test_password_for_a_server_without_auth_raises_setup_error(engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(SetupError) as caught:
        Lock(f"redis://:sesame@{valkey.host}:{valkey.port}", "name", engine=engine_kind).acquire()
    assert "sesame" not in str(caught.value)


def test_password_never_appears_in_reprs_errors_or_logs(
    engine_kind: str, auth_server: LocalNode, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    url = auth_server.url
    node = Node.from_url(url)
    lock, redlock = (
        Lock(url, "name", engine=engine_kind),
        RedLock([url], "name", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT),
    )
    texts = [repr(node), str(node), node.address, repr(lock), repr(redlock), repr(lock.nodes)]
    lock.acquire()
    texts += [repr(lock.lease), repr(lock.__dict__)]
    redlock.blocking = False
    for failing_call in (lock.acquire, redlock.release, redlock.__enter__):
        with pytest.raises(LockError) as caught:
            failing_call()
        texts += [str(caught.value), repr(caught.value), repr(caught.value.__dict__)]
    lock.release()
    for text in [*texts, caplog.text]:
        assert SECRET not in text
        assert "w%2Frd" not in text


def test_redlock_works_with_a_wrong_password_on_a_minority_of_nodes(
    engine_kind: str, auth_server: LocalNode, valkeys: LocalNodes
) -> None:
    urls = [node.url for node in valkeys][:2]
    use_all_operations(
        RedLock(
            [f"redis://:wrong@{auth_server.host}:{auth_server.port}", *urls],
            "name",
            engine=engine_kind,
            node_timeout=LONG_NODE_TIMEOUT,
        )
    )


# ---- clients ----


@pytest.mark.parametrize("decode_responses", [False, True])
@pytest.mark.parametrize("protocol", [2, 3])
def test_lock_works_with_a_redis_client_without_using_its_pool(
    engine_kind: str, node: LocalNode, decode_responses: bool, protocol: int
) -> None:
    with redis.Redis(port=node.port, decode_responses=decode_responses, protocol=protocol) as client:
        use_all_operations(Lock(client, "name", engine=engine_kind))
        assert client.connection_pool._in_use_connections == set()
        assert client.connection_pool._available_connections == []  # the pool never opened a connection
        lock = Lock(client, "name", engine=engine_kind)
        assert lock.acquire(token="mine")
        client.get("name")
        lock.release()


def test_from_client_copies_the_connection_settings(auth_server: LocalNode) -> None:
    client = redis.Redis("example.org", 7000, 3, "hers", username="ann", socket_timeout=0.3)
    node = Node.from_client(client)
    assert node == Node("example.org", 7000, db=3, username="ann", password="hers")
    assert node.socket_timeout == 0.3
    client = redis.Redis(unix_socket_path="/run/v.sock", db=1)
    assert Node.from_client(client) == Node(path="/run/v.sock", db=1)
    client = redis.Redis.from_url("redis://example.org:7000/2", encoding="latin-1", health_check_interval=10)
    assert Node.from_client(client) == Node("example.org", 7000, db=2)
    pool = redis.BlockingConnectionPool(host="example.org", port=7000)
    assert Node.from_client(redis.Redis(connection_pool=pool)) == Node("example.org", 7000)


def test_lock_works_with_a_client_on_a_unix_socket(engine_kind: str, valkey: LocalNode) -> None:
    with redis.Redis(unix_socket_path=valkey.unix_path) as client:
        use_all_operations(Lock(client, "name", engine=engine_kind))


def test_a_redlock_accepts_a_mix_of_urls_clients_and_nodes(engine_kind: str, valkeys: LocalNodes) -> None:
    a, b, c = valkeys[0], valkeys[1], valkeys[2]
    with redis.Redis("127.0.0.1", b.port) as client:
        lock = RedLock(
            (a.url, client, Node(path=c.unix_path)),
            "name",
            quorum=3,
            engine=engine_kind,
            node_timeout=LONG_NODE_TIMEOUT,
        )
        use_all_operations(lock)
        assert lock.nodes == (Node(a.host, a.port), Node(b.host, b.port), Node(path=c.unix_path))


def unsupported_clients() -> Iterator[tuple[str, Any]]:
    yield "replicas", redis.sentinel.Sentinel([("127.0.0.1", 1)]).slave_for("name")
    yield "sentinel object", redis.sentinel.Sentinel([("127.0.0.1", 1)])
    yield "valkey's replicas", valkey.sentinel.Sentinel([("127.0.0.1", 1)]).slave_for("name")
    yield "cluster", object.__new__(redis.cluster.RedisCluster)
    yield "valkey's cluster", object.__new__(valkey.cluster.ValkeyCluster)
    yield "asyncio sentinel", redis.asyncio.Sentinel([("127.0.0.1", 1)]).master_for("name")
    yield "asyncio pipeline", redis.asyncio.Redis().pipeline()
    yield "valkey's asyncio pipeline", valkey.asyncio.Valkey().pipeline()
    yield "asyncio cluster", object.__new__(redis.asyncio.RedisCluster)
    yield "pipeline", redis.Redis().pipeline()
    yield "valkey's pipeline", valkey.Valkey().pipeline()
    yield "pool", redis.ConnectionPool()
    yield "mock", unittest.mock.MagicMock()
    yield "mock of a client", unittest.mock.MagicMock(spec=redis.Redis)
    yield "autospec", unittest.mock.create_autospec(redis.Redis, instance=True)
    mocked = redis.Redis()
    mocked.connection_pool = unittest.mock.MagicMock(spec=redis.ConnectionPool)
    yield "client with a mocked pool", mocked
    partly_mocked = redis.Redis()
    partly_mocked.connection_pool.connection_class = unittest.mock.MagicMock()
    yield "client with a mocked connection class", partly_mocked
    yield "tuple", ("127.0.0.1", 6379)
    yield "number", 6379
    yield "context", ssl.create_default_context()


UNSUPPORTED_CLIENTS = dict(unsupported_clients())
SUGGESTIONS = {
    "sentinel object": "sentinel://",
    "replicas": "use master_for()",
    "cluster": "cluster://host:port",
    "pipeline": "client itself",
}


@pytest.mark.parametrize("client_kind", UNSUPPORTED_CLIENTS)
def test_unsupported_client_raises_type_error(client_kind: str) -> None:
    client = UNSUPPORTED_CLIENTS[client_kind]
    with pytest.raises(TypeError) as caught:
        Lock(client, "name")
    assert caught.type is TypeError
    advice = [text for word, text in SUGGESTIONS.items() if word in client_kind]
    assert all(text in str(caught.value) for text in advice[:1])
    with pytest.raises(TypeError):
        RedLock([client, "redis://example.org"], "name")


def test_a_sync_lock_rejects_an_asyncio_client() -> None:
    for client in (redis.asyncio.Redis(), valkey.asyncio.Valkey()):
        with pytest.raises(TypeError, match=r"redbolt\.asyncio"):
            Lock(client, "name")
        with pytest.raises(TypeError, match=r"redbolt\.asyncio"):
            RedLock(["redis://example.org", client], "name")
        with pytest.raises(TypeError, match=r"redbolt\.asyncio"):
            redbolt.Locker(client)
        assert redbolt.asyncio.Lock(client, "name").nodes == redbolt.asyncio.Locker([client]).nodes


def test_redlock_rejects_a_single_client_instead_of_a_sequence() -> None:
    for client in (redis.Redis(), valkey.Valkey(), Node(), "redis://example.org"):
        with pytest.raises(TypeError, match="sequence"):
            RedLock(client, "name")  # type: ignore[arg-type]
