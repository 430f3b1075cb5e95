"""The lock types, and the servers on which they run behind stalling proxies."""

from __future__ import annotations

from typing import NamedTuple

from redis import Redis

from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster
from tests.support.clients import raw, urls_of
from tests.support.stalling_proxy import StallingProxy

REENTRANT = ("ReentrantLock", "FairLock", "FencedLock", "read", "write", "ReentrantRedLock")


class Target(NamedTuple):
    """A lock type, and the kind of servers that it runs on."""

    lock_type: str
    servers: str

    def __str__(self) -> str:
        return f"{self.lock_type}-{self.servers}"


def make_lock(module, lock_type, address, name, **options):
    if lock_type in ("read", "write"):
        return getattr(module.ReadWriteLock(address, name, **options), lock_type)
    if lock_type == "Semaphore":
        return module.Semaphore(address, name, 1, **options)
    return getattr(module, lock_type)(address, name, **options)


class Servers:
    """One server, or three, of which the ``stalling`` ones hold back a write."""

    def __init__(self, proxies: list[StallingProxy], stalling: int, address=None) -> None:
        self.proxies = proxies
        self.stalling = proxies[:stalling]
        self.nodes = [proxy.target for proxy in proxies]
        self.address = address or (urls_of(proxies) if len(proxies) > 1 else proxies[0].url)

    @property
    def is_minority(self) -> bool:
        return len(self.stalling) < len(self.proxies)

    def prepare(self, lock_type: str, name: str) -> str:
        """Prepare for the writes of a lock that was just acquired, and return the key that they name."""
        return name

    def ask(self, node, *argv):
        """Run a command whose first argument is a key."""
        return raw(node, *argv)

    def keys(self, pattern: str) -> set[str]:
        return {key.decode() for node in self.nodes for key in raw(node, "KEYS", pattern)}

    def seconds_left(self, lock_type: str, name: str) -> float:
        """For how long a quorum keeps the lock."""
        keys = {self.expiring_key(lock_type, name)}
        if lock_type == "read":
            keys.add(name)
        times = sorted(min(self._seconds_on(node, key) for key in keys) for node in self.nodes)
        return times[len(times) // 2]

    def expiring_key(self, lock_type: str, name: str) -> str:
        """The key that has the holder's own expiry time. ``name`` is a hash tag."""
        if lock_type == "read":
            [key] = self.keys(f"{name}:*:rwlock_timeout:1")
            return key
        return f"{name}:timeout" if lock_type == "Semaphore" else name

    def _seconds_on(self, node, key: str) -> float:
        if not key.endswith(":timeout"):
            return self.ask(node, "PTTL", key) / 1000
        seconds, microseconds = raw(node, "TIME")
        _, end_ms = self.ask(node, "ZRANGE", key, 0, 0, "WITHSCORES")
        return float(end_ms) / 1000 - seconds - microseconds / 1e6


class MovingSlot(Servers):
    """A cluster that has moved the key with the expiry time, but no other key of the slot."""

    def __init__(
        self, cluster: LocalCluster, proxies: list[StallingProxy], name: str, user: str = ""
    ) -> None:
        self._cluster = cluster
        self._slot = int(send_command(cluster[0], "CLUSTER", "KEYSLOT", name))
        ranges = send_command(cluster[0], "CLUSTER", "SLOTS")
        [port] = [int(owner[1]) for first, last, owner, *_ in ranges if first <= self._slot <= last]
        [index] = [index for index, proxy in enumerate(proxies) if port in (proxy.port, proxy.target.port)]
        self._source = proxies[index].target
        self._moved_key = None
        address = f"cluster://{user}" + ",".join(f"{proxy.host}:{proxy.port}" for proxy in proxies)
        super().__init__([proxies[index - 1]], 1, address)

    def prepare(self, lock_type: str, name: str) -> str:
        [target] = self.nodes
        key = self.expiring_key(lock_type, name)
        self._cluster.begin_move(self._slot, self._source, target)
        self._moved_key = key
        send_command(self._source, "MIGRATE", target.host, target.port, key, 0, 5000)
        return key

    def close(self) -> None:
        """Cancel the migration, since the other servers would learn of a new owner only after a while."""
        for node in self._source, *self.nodes:
            raw(node, "FLUSHALL")
            raw(node, "CLUSTER", "SETSLOT", self._slot, "STABLE")

    def ask(self, node, *argv):
        if argv[1] != self._moved_key:
            return raw(self._source, *argv)
        with Redis(node.host, node.port, protocol=2, single_connection_client=True) as client:
            client.execute_command("ASKING")
            return client.execute_command(*argv)

    def keys(self, pattern: str) -> set[str]:
        return super().keys(pattern) | {key.decode() for key in raw(self._source, "KEYS", pattern)}
