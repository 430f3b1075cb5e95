"""A fixture for each kind of server, which gives the first argument of a lock.

With TLS, a lock cannot succeed in plain text: the Redis servers have no other port, the databases refuse the
user, and a ZooKeeper client knows only the address that it is given.
"""

from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support import zookeeper
from tests.support.clients import urls_of
from tests.support.databases import mariadb, postgresql, program  # noqa: F401
from tests.support.tls import Certificate, TlsProxy
from tests.support.tls_databases import tls_mariadb, tls_postgresql  # noqa: F401
from tests.system.failovers.servers import tls_options

DOWN_AFTER = 60  # seconds; a busy machine must not start a failover
LONGEST_SESSION_MS = 40_000  # ZooKeeper's default


@pytest.fixture
def address(request, servers):
    return request.getfixturevalue(f"{servers}_address")


@pytest.fixture(autouse=True)
def _isolate_test(address, _isolate_test):
    """Start the servers before the check for leaked descriptors begins, since they outlive the test."""


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    return Certificate(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def tls_only(certificate):
    """Return the arguments for Redis servers without a plain port. The Valkey wheel lacks TLS."""
    server = program("redis-server", "redis-server")
    return lambda *options: {"server": server, "config": [*options, *tls_options(certificate), "--port", "0"]}


def tls_url(scheme, nodes, certificate, path=""):
    hosts = ",".join(f"{node.host}:{node.tls_port}" for node in nodes)
    return f"{scheme}://{hosts}{path}?ssl_ca_certs={certificate.path}"


@pytest.fixture
def server_address(valkey):
    return valkey.url


@pytest.fixture(scope="module")
def server_tls_address(quorum_tls_address):
    return quorum_tls_address[0]


@pytest.fixture
def quorum_address(valkeys):
    return urls_of(valkeys)


@pytest.fixture(scope="module")
def quorum_tls_address(tls_only, certificate):
    with LocalNodes(3, tls=True, **tls_only()) as nodes:
        yield [tls_url("rediss", [node], certificate) for node in nodes]


@pytest.fixture(scope="module")
def sentinel_address():
    with LocalSentinels(replicas=0, down_after=DOWN_AFTER) as group:
        yield group.url


@pytest.fixture(scope="module")
def sentinel_tls_address(tls_only, certificate):
    with LocalNodes(tls=True, **tls_only()) as (primary,):
        sentinels = LocalNodes(3, tls=True, **tls_only("--sentinel"))
        sentinels._settings = f"sentinel monitor main {primary.host} {primary.tls_port} 2\n"
        with sentinels:
            yield tls_url("sentinels", sentinels, certificate, "/main")


@pytest.fixture(scope="module")
def cluster_address():
    with LocalCluster(replicas=0, node_timeout=DOWN_AFTER) as cluster:
        yield cluster.url


@pytest.fixture(scope="module")
def cluster_tls_address(tls_only, certificate):
    cluster = LocalCluster(replicas=0, node_timeout=DOWN_AFTER, **tls_only("--tls-cluster", "yes"))
    cluster._tls = True
    with cluster:
        yield tls_url("clusters", cluster, certificate)


@pytest.fixture(scope="module")
def zookeeper_address():
    zookeeper.require()
    with zookeeper.ZooKeepers(longest_ms=LONGEST_SESSION_MS) as servers:
        yield servers.url


@pytest.fixture(scope="module")
def zookeeper_tls_address(certificate):
    zookeeper.require()
    with zookeeper.TlsZooKeeper(certificate, LONGEST_SESSION_MS) as server:
        yield server.tls_url


@pytest.fixture
def zookeeper_tls_proxy_address(zookeeper_address, certificate):
    """Unlike ZooKeeper itself, a proxy puts several replies into one TLS record."""
    server = urlsplit(zookeeper_address)
    with TlsProxy(SimpleNamespace(host=server.hostname, port=server.port), certificate) as proxy:
        yield f"zks://{proxy.host}:{proxy.port}?ca={proxy.ca}"


@pytest.fixture
def postgresql_address(postgresql):  # noqa: F811
    return postgresql.url


@pytest.fixture
def postgresql_tls_address(tls_postgresql):  # noqa: F811
    return f"{tls_postgresql.url}?sslmode=verify-full&sslrootcert={tls_postgresql.certificate.path}"


@pytest.fixture
def mariadb_address(mariadb):  # noqa: F811
    return mariadb.url


@pytest.fixture
def mariadb_tls_address(tls_mariadb):  # noqa: F811
    return f"{tls_mariadb.url}?ssl_ca={tls_mariadb.certificate.path}"
