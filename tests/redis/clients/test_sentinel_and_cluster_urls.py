"""Parsing of Sentinel and cluster URLs and clients. These tests open no connections."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import redis
import redis.asyncio
import redis.sentinel
import valkey
import valkey.sentinel

import redbolt
from redbolt import Lock, Node
from redbolt._redis.clients.sentinel import SentinelPrimary

SENTINELS = (("a", 26379), ("b", 26379), ("c", 7))
PRIMARY = SentinelPrimary("main", SENTINELS)


@pytest.mark.parametrize(
    "url",
    [
        "sentinel://a,b:26379,c:7/main",
        "sentinel://c:7,b,a/main/0",
        "redis+sentinel://a,b,c:7/main",
        "redis-sentinel://a,b,c:7/0?sentinelMasterId=main",
        "valkey+sentinel://a,b,c:7?service_name=main",
        "sentinel://a, b,  c:7/main",
    ],
)
def test_sentinel_url_spellings_give_the_same_node(url: str) -> None:
    node = Node.from_url(url)
    assert (node.discovery, node.db) == (PRIMARY, 0)
    assert node == Node.from_url("sentinel://a,b,c:7/main")
    assert repr(Lock(url, "name")) == "<Lock b'name' on main of a:26379,b:26379,c:7>"


def test_ipv6_addresses_are_shown_as_in_a_url() -> None:
    assert repr(Node.from_url("sentinel://[::1]:7,b/main")) == "<Node main of [::1]:7,b:26379 db=0>"
    assert Node.from_url("cluster://[::1]:7").address == "cluster [::1]:7"


def test_sentinel_url_has_separate_credentials_for_primary_and_sentinels() -> None:
    url = "sentinels://ann:p%40ss@a/main/3?sentinel_password=word&ssl_cert_reqs=none&socket_timeout=0.4"
    node = Node.from_url(url)
    assert (node.username, node.password, node.db, node.socket_timeout) == ("ann", "p@ss", 3, 0.4)
    assert node.dialer is not None
    assert dict(node.discovery.options) == {"password": "word", "ssl": True, "ssl_cert_reqs": "none"}
    assert "word" not in repr(node) + repr(node.discovery)


def test_sentinel_url_options_are_converted_to_bools_and_numbers() -> None:
    """Values are converted as in redis-py. As strings, "false" would be truthy and "0.3" no valid timeout."""
    node = Node.from_url("sentinels://a/main?ssl_check_hostname=false&sentinel_socket_timeout=0.3")
    assert dict(node.discovery.options) == {"ssl": True, "ssl_check_hostname": False, "socket_timeout": 0.3}


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("sentinel://a,b", "needs the name of the primary"),
        ("sentinel://a/3", "needs the name of the primary"),
        ("sentinel://a/main/two", "needs the name of the primary"),
        ("sentinel://a,,b/main", "addresses cannot be read"),
        ("sentinel://a/main?sentinel_passwort=word", "its sentinels do not support: passwort$"),
        ("sentinel://a/main?sentinel_socket_timeout=word", "the value of socket_timeout is invalid"),
        ("sentinel://a:99999/main", "addresses cannot be read"),
        ("cluster://a:0", "addresses cannot be read"),
        ("cluster://a/name", "only a database"),
    ],
)
def test_invalid_sentinel_or_cluster_url_raises_value_error(url: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Lock(url, "name")


@pytest.mark.parametrize("library", [redis, valkey], ids=["redis", "valkey"])
@pytest.mark.parametrize("module_name", ["sentinel", "asyncio.sentinel"])
def test_master_for_client_is_accepted_and_slave_for_client_is_rejected(
    library: Any, module_name: str
) -> None:
    module: Any = library.asyncio.sentinel if module_name.startswith("asyncio") else library.sentinel
    sentinel = module.Sentinel(SENTINELS, sentinel_kwargs={"password": "word"}, password="hers", db=2)
    node = Node.from_client(sentinel.master_for("main"))
    assert (node.password, node.db, node.dialer) == ("hers", 2, None)
    assert node.discovery == SentinelPrimary("main", SENTINELS, (("password", "word"),))
    with pytest.raises(TypeError, match=r"a lock must be set on the primary: use master_for\(\)"):
        Node.from_client(sentinel.slave_for("main"))


def test_sentinel_and_cluster_nodes_can_be_pickled_and_copied() -> None:
    for url in ("sentinel://a,b/main", "cluster://a,b"):
        node = Node.from_url(url)
        assert pickle.loads(pickle.dumps(node)) == copy.deepcopy(node) == node
        lock = Lock(url, "name")
        assert pickle.loads(pickle.dumps(lock)).nodes == lock.nodes


def test_cluster_urls_and_clients_give_equal_nodes() -> None:
    node = Node.from_url("cluster://:hers@b:7000,a")
    assert node.address == "cluster a:6379,b:7000"
    assert node.password == "hers"
    assert node == Node.from_url("redis+cluster://:hers@a,b:7000/0")
    client = redis.asyncio.RedisCluster("a", 7000, password="hers")
    assert Node.from_client(client) == Node.from_url("cluster://:hers@a:7000")


def test_tls_cluster_client_has_the_same_tls_settings_as_a_clusters_url() -> None:
    """The native engine can use these TLS settings, as it can for other clients."""
    client = redis.asyncio.RedisCluster("a", 7000, ssl=True, ssl_cert_reqs="none")
    tls = Node.from_client(client).dialer.tls
    assert tls is not None
    assert tls == Node.from_url("clusters://a:7000?ssl_cert_reqs=none").dialer.tls


def test_redlock_rejects_a_cluster_among_several_nodes_or_without_a_name() -> None:
    with pytest.raises(ValueError, match="servers that are independent, and one of these is a cluster"):
        redbolt.RedLock(["cluster://a", "redis://b"], "name")
    with pytest.raises(ValueError, match="each lock object has one name"):
        redbolt.RedLock(["cluster://a"])
