"""The servers on which the rules are checked. A new deployment is one more line in `DEPLOYMENTS`."""

from collections.abc import Callable
from dataclasses import dataclass

import redis
import redis.asyncio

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


class ZooKeeperServers:
    threads, tasks = redbolt.zookeeper, redbolt.asyncio.zookeeper

    def __init__(self, ensemble):
        self.urls = [ensemble.url]

    def close(self):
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
DEPLOYMENTS = [
    Deployment("valkeys", lambda nodes: RedisServers(list(nodes)[:3]), REDIS | {"quorum"}),
    Deployment("zookeepers", ZooKeeperServers, {"locks"}, markers=("peers",)),
]
