"""The servers on which the rules are checked. A new deployment is one more line in `DEPLOYMENTS`."""

import uuid
from collections.abc import Callable
from dataclasses import dataclass

import redis
import redis.asyncio
from kazoo.client import KazooClient

import redbolt
import redbolt.asyncio
import redbolt.asyncio.zookeeper
import redbolt.zookeeper


class RedisServers:
    """The URLs that locks get, and direct access to the ``nodes`` that store their keys."""

    threads, tasks = redbolt, redbolt.asyncio

    def __init__(self, nodes, urls=None):
        self.urls = urls or [node.url for node in nodes]
        self._stores = [redis.Redis.from_url(node.url) for node in nodes]
        self.client = self._stores[0]
        self.async_client = redis.asyncio.Redis.from_url(nodes[0].url)

    def permanent_keys(self):
        return [key for store in self._stores for key in store.scan_iter() if store.pttl(key) == -1]

    def snapshot(self):
        return [{key: store.dump(key) for key in store.scan_iter()} for store in self._stores]

    def restore(self, snapshot):
        """Replace all data, in one step on each server."""
        for store, data in zip(self._stores, snapshot, strict=True):
            steps = store.pipeline().flushall()
            for key, value in data.items():
                steps.restore(key, 30_000, value)
            steps.execute()

    def erase(self):
        for store in self._stores:
            store.flushall()

    def close(self):
        for store in self._stores:
            store.close()


class Endpoint(RedisServers):
    """Servers that locks reach only by a URL, or by the client that ``connect(library)`` makes."""

    def __init__(self, url, nodes=(), connect=None):
        self.urls = [url]
        self._stores = [redis.Redis.from_url(node.url) for node in nodes]
        self.erase()
        self.client, self.async_client = (
            connect(library) if connect else library.Redis.from_url(url, protocol=2)
            for library in (redis, redis.asyncio)
        )

    @classmethod
    def of_proxy(cls, proxy):
        """The proxy hangs up on the first two releases, which can fail other tasks on that connection."""
        url, shards = proxy
        made = cls(url, shards)
        for server in (url, made.client, made.async_client) * 2:
            with redbolt.Lock(url if server is url else redbolt.Node.from_client(server), "first"):
                pass
        return made

    @classmethod
    def of_sentinels(cls, group):
        places = [(node.host, node.port) for node in group.sentinels]
        return cls(
            group.url, [group.primary], lambda library: library.Sentinel(places).master_for(group.name)
        )

    def close(self):
        self.client.close()
        super().close()


class ZooKeeperServers:
    threads, tasks = redbolt.zookeeper, redbolt.asyncio.zookeeper

    def __init__(self, ensemble):
        folder = uuid.uuid4().hex
        self.urls, self._root = [f"{ensemble.url}/{folder}"], f"/{folder}/redbolt"
        self._client = KazooClient(ensemble.url.removeprefix("zk://"))
        self._client.start()
        self._client.ensure_path(self._root)

    def _nodes(self):
        folders = [f"{self._root}/{name}" for name in self._client.get_children(self._root)]
        return [f"{folder}/{name}" for folder in folders for name in self._client.get_children(folder)]

    def permanent_keys(self):
        return [node for node in self._nodes() if not self._client.exists(node).ephemeralOwner]

    def snapshot(self):
        return [{node: self._client.get(node)[0] for node in self._nodes()}]

    def restore(self, snapshot):
        steps = self._client.transaction()
        for node in self._nodes():
            steps.delete(node)
        for node, data in snapshot[0].items():
            steps.create(node, data, ephemeral=True)
        assert not any(isinstance(result, Exception) for result in steps.commit())

    def erase(self):
        self.restore([{}])

    def close(self):
        self._client.stop()
        self._client.close()
        redbolt.zookeeper.close()


@dataclass(frozen=True)
class Deployment:
    """Servers of one kind.

    Attributes:
        fixture: the fixture that starts them; ``connect`` gets its value.
        offers: what types, ways and rules may need. "locks": the types that every backend has. "redis": the
            other types for one server, and the engines. "quorum": independent servers. "keys": a test can
            read and replace the data. "moved blocks": a block may end in another thread or task.
            "decorator": `redbolt.locked` takes the URL. "flat memory": nothing is kept for a free name.
    """

    fixture: str
    connect: Callable
    offers: set[str]
    markers: tuple[str, ...] = ()


REDIS = {"locks", "redis", "keys", "moved blocks", "decorator", "flat memory"}
# "sampled": engines and callers take turns, unless REDBOLT_EVERY_VARIANT is set.
ELSEWHERE = {"locks", "redis", "sampled"}
DEPLOYMENTS = [
    Deployment("valkeys", lambda nodes: RedisServers(list(nodes)[:3]), REDIS | {"quorum"}),
    Deployment("zookeepers", ZooKeeperServers, REDIS - {"redis"}, markers=("peers",)),
    Deployment("twemproxy_shards", Endpoint.of_proxy, ELSEWHERE | {"keys"}, markers=("slow",)),
    Deployment("sentinel_failover", Endpoint.of_sentinels, ELSEWHERE | {"keys"}, markers=("slow",)),
    Deployment("kvrocks", Endpoint, ELSEWHERE, markers=("slow",)),
]
