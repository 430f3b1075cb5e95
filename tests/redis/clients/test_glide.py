"""Configurations of valkey-glide: each setting is honoured, refused, or makes no difference to a lock."""

import asyncio
import inspect
import socketserver
import threading
from pathlib import Path
from typing import Any

import glide
import pytest

import redbolt
import redbolt.asyncio
from redbolt import Lock, Node, SetupError
from redbolt._base.log import warn_once
from redbolt._redis.clients.glide import FirstPrimary
from tests.support import tls
from tests.support.clients import raw
from tests.support.tls import Certificate, TlsProxy
from tests.support.transactions import APIS

GlideClientConfiguration = glide.GlideClientConfiguration
NodeAddress = glide.NodeAddress
NodeDiscoveryMode = glide.NodeDiscoveryMode


def test_glide_configuration_is_converted_to_a_node() -> None:
    credentials = glide.ServerCredentials("hers", "ann")
    config = glide.GlideClientConfiguration(
        [glide.NodeAddress("a", 7)],
        credentials=credentials,
        database_id=2,
        client_name="me",
        request_timeout=300,
    )
    node = Node.from_client(config)
    assert node == Node("a", 7, db=2, username="ann", password="hers", client_name="me")
    assert node.socket_timeout == 0.3
    several = glide.GlideClientConfiguration([glide.NodeAddress("a"), glide.NodeAddress("b")])
    assert Lock(several, "name").nodes[0].address == "the primary of a:6379,b:6379"
    cluster = glide.GlideClusterClientConfiguration([glide.NodeAddress("a"), glide.NodeAddress("b")])
    assert Node.from_client(cluster) == Node.from_url("cluster://a,b")
    local = glide.GlideClientConfiguration([glide.NodeAddress(unix_socket_path="/run/v.sock")])
    assert Node.from_client(local) == Node(path="/run/v.sock")


def test_locks_with_an_address_resolver_share_their_connections() -> None:
    """All locks of one configuration use the same cluster engine."""

    def resolve(host: str, port: int) -> tuple[str, int]:
        return f"{host}.example.org", port + 1

    config = glide.GlideClusterClientConfiguration([glide.NodeAddress("a", 1)], address_resolver=resolve)
    node = Node.from_client(config)
    assert node == Node.from_client(config)
    assert node.discovery.remap(("b", 2)) == ("b.example.org", 3)
    assert Lock(config, "name")._lock_engine is Lock(config, "name")._lock_engine


def test_glide_client_object_and_iam_credentials_are_rejected() -> None:
    message = "GlideClient of valkey-glide is not supported: pass its configuration"
    with pytest.raises(TypeError, match=message):
        Lock(object.__new__(glide.GlideClient), "name")
    iam = glide.IamAuthConfig("cluster", glide.ServiceType.ELASTICACHE, "eu-west-1")
    credentials = glide.ServerCredentials(username="ann", iam_config=iam)
    with pytest.raises(ValueError, match="cannot authenticate with IAM"):
        Lock(glide.GlideClientConfiguration([glide.NodeAddress()], credentials=credentials), "name")


def test_a_lock_goes_to_the_primary_among_several_servers(valkeys: Any) -> None:
    """Of the three addresses, the first is unreachable, the second a replica and the third the primary."""
    first, second = valkeys[0], valkeys[1]
    raw(first, "REPLICAOF", second.host, second.port)
    try:
        addresses = [glide.NodeAddress("127.0.0.1", port) for port in (1, first.port, second.port)]
        with Lock(glide.GlideClientConfiguration(addresses), "name") as lock:
            assert raw(second, "EXISTS", "name") == 1
        node = lock.nodes[0]
        assert isinstance(node.discovery, FirstPrimary)
        assert node.discovery.find() == (second.host, second.port)
    finally:
        raw(first, "REPLICAOF", "NO", "ONE")


# ---- how GLIDE's settings are converted ----

HANDLED_SETTINGS = {
    "addresses", "address_resolver", "advanced_config", "client_cert_path", "client_cert_pem",
    "client_key_path", "client_key_pem", "client_name", "compression", "connection_timeout", "credentials",
    "database_id", "host", "iam_config", "node_discovery_mode", "password", "port", "read_only",
    "request_timeout", "root_pem_cacerts", "tls_config", "unix_socket_path", "use_insecure_tls", "use_tls",
    "username",
}  # fmt: skip
IGNORED_SETTINGS = {
    "cert_reload_interval_seconds", "client_az", "client_circuit_breaker", "client_info_tag",
    "client_side_cache", "inflight_requests_limit", "lazy_connect", "lib_name", "periodic_checks", "protocol",
    "pubsub_reconciliation_interval", "pubsub_subscriptions", "rdma", "read_from", "reconnect_strategy",
    "recovery_requests_queue_size", "refresh_topology_from_initial_nodes", "search_coordinator",
    "tcp_nodelay",
}  # fmt: skip


def test_every_glide_setting_is_handled_or_explicitly_ignored():
    """Fails if valkey-glide adds a setting, since that setting might affect server choice or TLS trust."""
    kinds = (
        GlideClientConfiguration, glide.GlideClusterClientConfiguration, NodeAddress, glide.ServerCredentials,
        glide.AdvancedGlideClientConfiguration, glide.AdvancedGlideClusterClientConfiguration,
        glide.TlsAdvancedConfiguration,
    )  # fmt: skip
    assert {
        name for kind in kinds for name in inspect.signature(kind).parameters
    } <= HANDLED_SETTINGS | IGNORED_SETTINGS


def test_settings_irrelevant_to_locks_are_accepted():
    config = GlideClientConfiguration(
        [NodeAddress("a", 7)],
        read_from=glide.ReadFrom.PREFER_REPLICA,
        reconnect_strategy=glide.BackoffStrategy(3, 10, 2),
        protocol=glide.ProtocolVersion.RESP2,
        inflight_requests_limit=5,
        lazy_connect=True,
        lib_name="shop",
        compression=glide.CompressionConfiguration(enabled=True),
        advanced_config=glide.AdvancedGlideClientConfiguration(tcp_nodelay=False),
    )
    assert Lock(config, "name").nodes == (Node("a", 7),)


def test_connection_timeout_becomes_the_nodes_connect_timeout():
    advanced = glide.AdvancedGlideClientConfiguration(connection_timeout=300)
    config = GlideClientConfiguration([NodeAddress("a")], advanced_config=advanced)
    assert Node.from_client(config).connect_timeout == 0.3


def test_address_is_unchanged_if_the_address_resolver_raises():
    config = GlideClientConfiguration([NodeAddress("a", 7)], address_resolver=lambda host, port: {}[host])
    assert Node.from_client(config) == Node("a", 7)


def test_a_unix_socket_among_hosts_is_not_taken_for_localhost():
    config = GlideClientConfiguration([NodeAddress("a", 7), NodeAddress(unix_socket_path="/run/v.sock")])
    assert Node.from_client(config) == Node("a", 7)


def test_configuration_without_addresses_raises_value_error():
    with pytest.raises(ValueError, match="no addresses: give"):
        Lock(GlideClientConfiguration([]), "name")


@pytest.mark.parametrize("kind", [GlideClientConfiguration, glide.GlideClusterClientConfiguration])
def test_leading_unix_socket_overrides_other_addresses_and_tls(kind):
    config = kind([NodeAddress(unix_socket_path="/run/v.sock"), NodeAddress("a")], use_tls=True)
    assert Node.from_client(config) == Node(path="/run/v.sock")


def test_a_read_only_configuration_takes_locks(acquire, valkey):
    assert acquire(configuration(valkey, read_only=True))
    assert raw(valkey, "EXISTS", "name") == 1


def test_a_transaction_warns_that_it_does_not_decompress(valkey, caplog):
    warn_once.cache_clear()
    for enabled in (False, True):
        config = configuration(valkey, compression=glide.CompressionConfiguration(enabled=enabled))
        with Lock(config, "name").transaction("stock") as tx:
            tx["stock"] = 1
        assert ["min_compression_size" in message for message in caplog.messages] == [True] * enabled


# ---- server selection ----


def configuration(*servers, **settings):
    return GlideClientConfiguration([NodeAddress(one.host, one.port) for one in servers], **settings)


@pytest.fixture(params=APIS)
def acquire(request, engine_kind):
    """Yield a function that acquires the lock "name" with a given configuration, and never releases it."""

    async def in_task(config):
        return await redbolt.asyncio.Lock(config, "name", 30, engine=engine_kind).acquire(blocking_timeout=9)

    def call(config):
        if request.param == "tasks":
            return asyncio.run(in_task(config))
        return Lock(config, "name", 30, engine=engine_kind).acquire(blocking_timeout=9)

    yield call
    redbolt.close()


@pytest.fixture
def replica_chain(valkeys):
    """A primary, its replica, and that replica's replica."""
    primary, middle, last = valkeys[0], valkeys[1], valkeys[2]
    raw(middle, "REPLICAOF", primary.host, primary.port)
    raw(last, "REPLICAOF", middle.host, middle.port)
    yield primary, middle, last
    for server in (last, middle):
        raw(server, "REPLICAOF", "NO", "ONE")


def credentials_without(commands, *servers):
    for server in servers:
        raw(server, "ACL", "SETUSER", "ann", "reset", "on", ">hers", "~*", "&*", "+@all", *commands)
    return glide.ServerCredentials("hers", "ann")


@pytest.mark.parametrize("denied", ["-info", "-role"])
def test_discovery_follows_replicas_to_their_primary(acquire, replica_chain, denied):
    credentials = credentials_without([denied], *replica_chain)
    mode = NodeDiscoveryMode.DISCOVER_ALL
    assert acquire(configuration(replica_chain[2], node_discovery_mode=mode, credentials=credentials))
    assert raw(replica_chain[0], "EXISTS", "name") == 1


def test_address_resolver_is_applied_to_discovered_addresses(replica_chain, valkeys):
    def resolve(host, port):
        return host, valkeys[3].port if port == replica_chain[0].port else port

    mode = NodeDiscoveryMode.DISCOVER_ALL
    node = Node.from_client(
        configuration(replica_chain[1], node_discovery_mode=mode, address_resolver=resolve)
    )
    assert node.discovery.find() == (valkeys[3].host, valkeys[3].port)


def test_discovery_keeps_a_server_that_denies_role_and_info(acquire, valkey):
    credentials = credentials_without(["-role", "-info"], valkey)
    config = configuration(
        valkey, node_discovery_mode=NodeDiscoveryMode.DISCOVER_ALL, credentials=credentials
    )
    assert acquire(config)
    with pytest.raises(ValueError, match="the same server is listed twice"):
        redbolt.RedLock([config, valkey.url], "name")


def test_without_discovery_only_the_given_servers_are_used(replica_chain):
    with pytest.raises(LookupError, match="none of them is a primary"):
        Node.from_client(configuration(*replica_chain[1:])).discovery.find()


def test_the_first_static_address_is_the_primary(acquire, valkeys):
    credentials = credentials_without(["-role", "-info"], valkeys[0], valkeys[1])
    mode = NodeDiscoveryMode.STATIC
    assert acquire(configuration(valkeys[0], valkeys[1], node_discovery_mode=mode, credentials=credentials))
    assert raw(valkeys[0], "EXISTS", "name") == 1


def test_static_address_of_a_replica_is_skipped(acquire, replica_chain):
    assert acquire(
        configuration(replica_chain[1], replica_chain[0], node_discovery_mode=NodeDiscoveryMode.STATIC)
    )
    assert raw(replica_chain[0], "EXISTS", "name") == 1


def test_known_primary_is_preferred_to_a_server_with_an_unknown_role(valkeys):
    first, second = valkeys[0], valkeys[1]
    credentials_without([], second)
    config = configuration(first, second, credentials=credentials_without(["-role", "-info"], first))
    assert Node.from_client(config).discovery.find() == (second.host, second.port)


def test_proxy_that_hangs_up_on_role_is_used_as_the_primary():
    class HangUpOnRole(socketserver.BaseRequestHandler):
        def handle(self):
            while (request := self.request.recv(4096)) and b"ROLE" not in request:
                self.request.sendall(b"+OK\r\n" * request.count(b"*"))

    with socketserver.TCPServer(("127.0.0.1", 0), HangUpOnRole) as proxy:
        serving = threading.Thread(target=proxy.handle_request, daemon=True)
        serving.start()
        config = GlideClientConfiguration(
            [NodeAddress(*proxy.server_address)], node_discovery_mode=NodeDiscoveryMode.DISCOVER_ALL
        )
        assert Node.from_client(config).discovery.find() == proxy.server_address
        serving.join()


# ---- TLS ----


def with_tls(front, **settings):
    advanced = glide.AdvancedGlideClientConfiguration(tls_config=glide.TlsAdvancedConfiguration(**settings))
    return configuration(front, use_tls=True, advanced_config=advanced)


@pytest.mark.optional
def test_pinned_cas_replace_the_system_trust_store(acquire, valkey, tmp_path, monkeypatch):
    own = Certificate(tmp_path)
    # Give the second CA a different subject, because OpenSSL tries only the first CA with each subject.
    monkeypatch.setattr(tls, "_CONFIG", tls._CONFIG.replace("CN = localhost", "CN = other"))
    other = Certificate(tmp_path, "other")
    monkeypatch.setenv("SSL_CERT_FILE", own.path)
    with TlsProxy(valkey, own) as front:
        with pytest.raises(SetupError, match=r"(?i)certificate.verify.failed"):
            acquire(with_tls(front, root_pem_cacerts=Path(other.path).read_bytes()))
        bundle = "# Főtanúsítvány\n".encode() + Path(own.path).read_bytes()
        for settings in ({}, {"root_pem_cacerts": b""}, {"root_pem_cacerts": bundle}):
            assert acquire(with_tls(front, **settings))
            raw(valkey, "DEL", "name")
        with pytest.raises(ValueError, match="root_pem_cacerts has no certificate"):
            acquire(with_tls(front, root_pem_cacerts=b"ca.pem"))


@pytest.mark.optional
@pytest.mark.parametrize("is_pinned", [False, True])
def test_certificate_must_match_the_host_name(acquire, valkey, tmp_path, monkeypatch, is_pinned):
    elsewhere = Certificate(tmp_path, valid_for="DNS:elsewhere.invalid")
    monkeypatch.setenv("SSL_CERT_FILE", elsewhere.path)
    pinned = Path(elsewhere.path).read_bytes() if is_pinned else None
    with TlsProxy(valkey, elsewhere) as front:
        with pytest.raises(SetupError, match="mismatch"):
            acquire(with_tls(front, root_pem_cacerts=pinned))
        assert acquire(with_tls(front, root_pem_cacerts=pinned, use_insecure_tls=True))
