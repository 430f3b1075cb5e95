"""The servers on which the rules are checked. A new deployment is one more line in `DEPLOYMENTS`."""

import time
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

import redis
import redis.asyncio
from kazoo.client import KazooClient

import redbolt
import redbolt.asyncio
import redbolt.asyncio.sql
import redbolt.asyncio.zookeeper
import redbolt.sql
import redbolt.zookeeper
from redbolt._locks.redis.operations import unconfirmed
from redbolt._locks.sql import database
from tests.support.all_nodes import wait_for_writes
from tests.support.clients import eventually


def _is_in_flight(release):
    return release.is_unanswered and not release.has_timed_out


class RedisServers:
    """The URLs that locks get, and direct access to the ``nodes`` that store their keys."""

    threads, tasks = redbolt, redbolt.asyncio
    notices_loss_after = 11  # seconds: the holder's next renewal detects the loss

    def __init__(self, nodes, urls=None):
        self.urls = urls or [node.url for node in nodes]
        self._nodes, self._stores = nodes, [redis.Redis.from_url(node.url) for node in nodes]
        self.client = self._stores[0]
        self.async_client = redis.asyncio.Redis.from_url(nodes[0].url)

    def wait_for_writes(self):
        """Wait for pending writes. Also needed before a clock jump, which would time them out."""
        eventually(lambda: not any(map(_is_in_flight, unconfirmed._state.pending.copy())), 60)
        wait_for_writes(self._nodes, self._run_on_node)

    def _run_on_node(self, node, *command):
        return self._stores[list(self._nodes).index(node)].execute_command(*command)

    def _current_stores(self):
        self.wait_for_writes()
        return self._stores

    def permanent_keys(self):
        return [key for store in self._current_stores() for key in store.scan_iter() if store.pttl(key) == -1]

    def lifetime(self, name):
        """Return the longest remaining TTL of any lease with this name on the servers, in seconds."""
        found = [0]
        for store in self._current_stores():
            for key in store.scan_iter(f"*{name}*"):
                found.append(store.pttl(key) / 1000)
                if store.type(key) == b"zset":  # the permits of a semaphore, scored by expiry time
                    found += [
                        end / 1000 - time.time() for _, end in store.zrange(key, 0, -1, withscores=True)
                    ]
        return max(found)

    def snapshot(self):
        """Dump all keys except the unlock latches that release() leaves, which may vanish at any moment."""
        return [
            {key: store.dump(key) for key in store.scan_iter() if b"unlock_latch" not in key}
            for store in self._current_stores()
        ]

    def restore(self, snapshot):
        """Replace all data, in one step on each server."""
        for store, data in zip(self._current_stores(), snapshot, strict=True):
            transaction = store.pipeline().flushall()
            for key, value in data.items():
                transaction.restore(key, 30_000, value)
            transaction.execute()

    def erase(self):
        for store in self._current_stores():
            store.flushall()

    def close(self):
        for store in self._stores:
            store.close()


class Endpoint(RedisServers):
    """Servers that locks reach only by a URL, or by the client that ``connect(library)`` makes."""

    def __init__(self, url, nodes=(), connect=None):
        self.urls = [url]
        self._nodes, self._stores = nodes, [redis.Redis.from_url(node.url) for node in nodes]
        self.erase()
        self.client, self.async_client = (
            connect(library) if connect else library.Redis.from_url(url, protocol=2)
            for library in (redis, redis.asyncio)
        )

    @classmethod
    def of_proxy(cls, proxy):
        """Create a twemproxy endpoint and warm it up. The proxy closes the connection on the first two
        releases, which could fail other tasks that share it.
        """
        url, shards = proxy
        endpoint = cls(url, shards)
        for server in (url, endpoint.client, endpoint.async_client) * 2:
            node = url if server is url else redbolt.Node.from_client(server)
            for replicas in None, 0:  # the compat classes have the engine of replicas=0
                with redbolt.Lock(node, "first", replicas=replicas):
                    pass
        return endpoint

    @classmethod
    def of_sentinels(cls, group):
        addresses = [(node.host, node.port) for node in group.sentinels]
        return cls(
            group.url, [group.primary], lambda library: library.Sentinel(addresses).master_for(group.name)
        )

    def close(self):
        self.client.close()
        super().close()


class ZooKeeperServers:
    threads, tasks = redbolt.zookeeper, redbolt.asyncio.zookeeper
    notices_loss_after = 0  # a holder watches its znode

    def __init__(self, ensemble):
        folder = uuid.uuid4().hex
        self.urls, self._root = [f"{ensemble.url}/{folder}"], f"/{folder}/redbolt"
        self._client = KazooClient(ensemble.url.removeprefix("zk://"))
        self._client.start()
        self._client.ensure_path(self._root)

    def wait_for_writes(self):
        """A call returns when its writes are committed, so none is pending."""

    def _nodes(self):
        folders = [f"{self._root}/{name}" for name in self._client.get_children(self._root)]
        return [f"{folder}/{name}" for folder in folders for name in self._client.get_children(folder)]

    def permanent_keys(self):
        return [node for node in self._nodes() if not self._client.exists(node).ephemeralOwner]

    def snapshot(self):
        return [{node: self._client.get(node)[0] for node in self._nodes()}]

    def restore(self, snapshot):
        transaction = self._client.transaction()
        for node in self._nodes():
            transaction.delete(node)
        for node, data in snapshot[0].items():
            transaction.create(node, data, ephemeral=True)
        assert not any(isinstance(result, Exception) for result in transaction.commit())

    def erase(self):
        self.restore([{}])

    def close(self):
        self._client.stop()
        self._client.close()
        redbolt.zookeeper.close()


def wake_sql_renewal():
    """Let the renewal threads of SQL locks notice a jump of the clock now, and not within a second."""
    for each in list(database._databases.values()):
        if each._thread is not None:
            each._wake.set()


class DatabaseServers:
    threads, tasks = redbolt.sql, redbolt.asyncio.sql
    notices_loss_after = 11

    def __init__(self, server):
        self.urls, self._server = [server.url], server
        self._connection = server.connect(admin=True)
        redbolt.sql.Lock(server.url, "first").locked()  # creates the table
        self.erase()

    def wait_for_writes(self):
        """A call returns when its writes are committed, so none is pending."""

    def _rows(self, condition):
        with closing(self._connection.cursor()) as cursor:
            cursor.execute(f"SELECT * FROM redbolt_locks WHERE {condition}")
            rows = list(cursor.fetchall())
        self._connection.commit()
        return rows

    def permanent_keys(self):
        return self._rows(f"expires > ({self._server.now} + 30) * 1000000")

    def snapshot(self):
        return [{row[0]: row[:6] for row in self._rows("token <> ''")}]

    def restore(self, snapshot):
        with closing(self._connection.cursor()) as cursor:
            cursor.execute("DELETE FROM redbolt_locks")
            for row in snapshot[0].values():
                cursor.execute("INSERT INTO redbolt_locks VALUES (%s, %s, %s, %s, %s, %s, '', 0, 0)", row)
        self._connection.commit()

    def erase(self):
        self.restore([{}])

    def close(self):
        self._connection.close()


def features_on_database(lock_type):
    """Return a type's features on SQL databases, where every lease has a fence and is renewed until its
    release.
    """
    return lock_type.features - {"extend", "hand_over", "fence=True"} | {"fence"}


def features_on_zookeeper(lock_type):
    """Return a type's features on ZooKeeper, where a session replaces leases, every holder has a fence, and
    read and write locks are not reentrant.
    """
    lacks = {"extend", "renewal", "hand_over", "fence=True"}
    if lock_type.name in ("read", "write"):
        lacks.add("re-entry")
    return lock_type.features - lacks | {"fence"}


@dataclass(frozen=True)
class Deployment:
    """Servers of one kind.

    Attributes:
        fixture: the fixture that starts them; ``connect`` gets its value.
        capabilities: what lock types, entry styles and rules may need.
            "locks": the types that every backend has.
            "shared": the types with several holders.
            "redis": the other single-server types, and the engines.
            "quorum": independent servers.
            "keys": a test can read and replace the data.
            "moved blocks": a block may end in another thread or task.
            "decorator": `redbolt.locked` takes the URL.
            "flat memory": nothing is kept for a free name.
            "direct": each URL is the address of one server, so a test can put a proxy in front of it.
        features: gives the `LockType.features` that a type has on these servers.
    """

    fixture: str
    connect: Callable
    capabilities: set[str]
    markers: tuple[str, ...] = ()
    features: Callable = lambda lock_type: lock_type.features


REDIS = {"locks", "shared", "redis", "keys", "moved blocks", "decorator", "flat memory", "direct"}
# "sampled": the cases rotate through engines and callers, unless REDBOLT_EVERY_VARIANT is set.
ZOOKEEPER = REDIS - {"redis"} | {"sampled"}
SQL = ZOOKEEPER - {"shared"}
REDIS_ENDPOINT = {"locks", "shared", "redis", "sampled"}
DEPLOYMENTS = [
    Deployment("valkeys", lambda nodes: RedisServers(list(nodes)[:3]), REDIS | {"quorum"}),
    Deployment("zookeepers", ZooKeeperServers, ZOOKEEPER, markers=("peers",), features=features_on_zookeeper),
    Deployment("postgresql", DatabaseServers, SQL, ("optional",), features_on_database),
    Deployment("mariadb", DatabaseServers, SQL, ("optional",), features_on_database),
    Deployment("twemproxy_shards", Endpoint.of_proxy, REDIS_ENDPOINT | {"keys"}, markers=("slow",)),
    Deployment("sentinel_failover", Endpoint.of_sentinels, REDIS_ENDPOINT | {"keys"}, markers=("slow",)),
    Deployment("kvrocks", Endpoint, REDIS_ENDPOINT, ("slow",)),
]
