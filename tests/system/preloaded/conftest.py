"""A fixture for each backend, which gives the first argument of a lock. All replies wait at the `gate`."""

from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from redbolt.local import LocalCluster, LocalSentinels
from tests.support import zookeeper
from tests.support.clients import SLACK, eventually, raw
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.reply_gate import GatedProxy, ReplyGate

DOWN_AFTER = 60  # seconds; a busy machine must not start a failover
LONGEST_SESSION_MS = 40_000  # ZooKeeper's default
READY_FOR_QUERY = b"Z\0\0\0\5"  # the message that ends PostgreSQL's handshake
# With a short timeout, a blocked worker would recover unnoticed, and a busy machine would fail a call.
LONG_TIMEOUT = f"?socket_timeout={60 * SLACK}"

SERVER_FIXTURES = {
    "server": "valkey",
    "quorum": "valkeys",
    "sentinel": "sentinels",
    "cluster": "cluster",
    "zookeeper": "zookeepers",
    "postgresql": "postgresql",
    "mariadb": "mariadb",
}


@pytest.fixture
def backend():
    """The default for tests without such a parameter."""
    return "server"


@pytest.fixture
def servers(request, backend):
    return request.getfixturevalue(SERVER_FIXTURES[backend])


@pytest.fixture(autouse=True)
def _isolate_test(servers, _isolate_test):
    """Start the servers before the check for leaked descriptors begins, since they outlive the test."""


@pytest.fixture(scope="module")
def sentinels():
    with LocalSentinels(sentinels=1, replicas=0, down_after=DOWN_AFTER) as group:
        yield group


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(primaries=1, replicas=0, node_timeout=DOWN_AFTER) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def zookeepers():
    zookeeper.require()
    with zookeeper.ZooKeepers(longest_ms=LONGEST_SESSION_MS) as ensemble:
        yield ensemble


@pytest.fixture
def gate():
    return ReplyGate()


@pytest.fixture
def gated(gate):
    """Start a proxy in front of a server: ``gated(server)``."""
    with ExitStack() as stack:
        yield lambda upstream, **options: stack.enter_context(GatedProxy(upstream, gate, **options))


@pytest.fixture
def address(request, backend):
    return request.getfixturevalue(f"{backend}_address")


@pytest.fixture
def server_address(servers, gated):
    return gated(servers).url + LONG_TIMEOUT


@pytest.fixture
def quorum_address(servers, gated):
    return [gated(node).url for node in list(servers)[:3]]


@pytest.fixture
def sentinel_address(servers, gated):
    (sentinel,) = servers.sentinels
    primary = gated(servers.servers[0])
    raw(sentinel, "SENTINEL", "MONITOR", "shop", primary.host, primary.port, 1)
    try:
        raw(sentinel, "SENTINEL", "SET", "shop", "down-after-milliseconds", DOWN_AFTER * 1000)
        eventually(lambda: primary.open_connections >= 2, 30, "the sentinel has connected and subscribed")
        primary.exempt_open_connections()
        front = gated(sentinel)
        yield f"sentinel://{front.host}:{front.port}/shop{LONG_TIMEOUT}"
    finally:
        raw(sentinel, "SENTINEL", "REMOVE", "shop")


@pytest.fixture
def cluster_address(servers, gated):
    front = gated(servers[0])
    raw(servers[0], "CONFIG", "SET", "cluster-announce-port", front.port)
    return f"cluster://{front.host}:{front.port}{LONG_TIMEOUT}"


@pytest.fixture
def zookeeper_address(servers, gated):
    server = urlsplit(servers.url)
    front = gated((server.hostname, server.port))
    return f"zk://{front.host}:{front.port}"


@pytest.fixture
def postgresql_address(servers, gated):
    """After a late patch, psycopg blocks all greenlets while it connects; see docs/connecting.md."""
    front = gated(("127.0.0.1", servers.port), handshake_end=READY_FOR_QUERY)
    return servers.url_of(port=front.port)


@pytest.fixture
def mariadb_address(servers, gated):
    return servers.url_of(port=gated(("127.0.0.1", servers.port)).port)
