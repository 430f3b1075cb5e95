"""The lock libraries of Node as Python objects: each method calls one operation of the Node library."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tests.support.clients import HasAddress
from tests.support.npm import Peer
from tests.support.peers import Call, PeerError

__all__ = ["NodeRedisson", "NodeRedlock", "RedissonLock", "RedlockLock"]


class NodeRedlock:
    """A Redlock of npm ``redlock`` 5 with its own connections.

    Args:
        peer: the process that runs the library.
        servers: its nodes.
        settings: its settings, by the names that the library uses; default ``retryCount=0``: one attempt.
    """

    def __init__(self, peer: Peer, servers: Sequence[HasAddress], **settings: float) -> None:
        self._peer = peer
        urls = [server.url for server in servers]
        self._client = peer.call("open", urls=urls, settings={"retryCount": 0} | settings)

    def acquire(
        self, *names: str, ttl_ms: int, timeout: float = 5.0, **settings: float
    ) -> RedlockLock | None:
        """Lock all these names; None if it was refused because another client holds one of them.

        Args:
            names: the resources.
            ttl_ms: length of the lease in milliseconds.
            timeout: seconds (x SLACK) to wait for the reply; default 5.
            settings: for this call only.

        Raises:
            PeerError: the call failed for another reason.
        """
        try:
            reply = self._peer.call(
                "acquire",
                client=self._client,
                resources=names,
                ttl_ms=ttl_ms,
                settings=settings,
                timeout=timeout,
            )
        except PeerError as error:
            if _is_refusal(error):
                return None
            raise
        return RedlockLock(self._peer, reply)

    def close(self) -> None:
        """Close this client's connections."""
        self._peer.call("close", client=self._client)


class RedlockLock:
    """A lock that `NodeRedlock.acquire` has acquired.

    Attributes:
        token: the value of the key.
        valid_ms: the validity that the library has calculated.
    """

    def __init__(self, peer: Peer, reply: dict[str, Any]) -> None:
        self._peer = peer
        self._update(reply)

    def _update(self, reply: dict[str, Any]) -> None:
        self._handle = reply["lock"]
        self.token: bytes = reply["value"].encode()
        self.valid_ms: int = reply["valid_ms"]

    def release(self) -> bool:
        """Release the lock. Returns whether a quorum of nodes still held it."""
        return self._call("release") is not False

    def extend(self, ttl_ms: int) -> bool:
        """Set a new lease length. Returns whether a quorum of nodes still held the lock."""
        reply = self._call("extend", ttl_ms=ttl_ms)
        if reply is False:
            return False
        self._update(reply)
        return True

    def _call(self, op: str, **args: Any) -> Any:
        try:
            return self._peer.call(op, lock=self._handle, settings={}, **args)
        except PeerError as error:
            if _is_refusal(error):
                return False
            raise


def _is_refusal(error: PeerError) -> bool:
    """Whether every failed vote came from a server that replied that the lock is held."""
    error_names = [cause.partition(":")[0] for cause in error.causes]
    return (
        error.name == "ExecutionError" and bool(error_names) and set(error_names) == {"ResourceLockedError"}
    )


class NodeRedisson:
    """A client of npm ``node-redisson`` with its own connections.

    Args:
        peer: the process that runs the library.
        server: its server.
        watchdog_ms: the lease of locks without an explicit one, renewed every third of it; default 30 000.

    Attributes:
        uuid: the first part of its owner ids.
    """

    def __init__(self, peer: Peer, server: HasAddress, watchdog_ms: int | None = None) -> None:
        self.peer = peer
        reply = peer.call("open", host=server.host, port=server.port, watchdog_ms=watchdog_ms)
        self.number: int = reply["client"]
        self.uuid: str = reply["uuid"]

    def lock(self, name: str, client_id: str = "1") -> RedissonLock:
        """The lock of that name for that owner. Equal arguments give the same lock."""
        return RedissonLock(self, name, client_id)

    def close(self) -> None:
        """Close this client's connections and stop its watchdog."""
        self.peer.call("close", client=self.number)


class RedissonLock:
    """A reentrant lock of `NodeRedisson`. Times are in milliseconds. Without ``lease_ms`` it is renewed.

    Attributes:
        owner: its field in the hash.
        channel: the pub/sub channel that announces an unlock.
    """

    def __init__(self, redisson: NodeRedisson, name: str, client_id: str) -> None:
        self._peer = redisson.peer
        self._lock_args: dict[str, Any] = {"client": redisson.number, "name": name, "id": client_id}
        self.owner = f"{redisson.uuid}:{client_id}".encode()
        self.channel = f"redisson_lock__channel:{name if name.startswith('{') else '{' + name + '}'}"

    def start_lock(self, lease_ms: int | None = None) -> Call:
        """Start to wait for the lock. The call is done when the lock is granted, and records the time."""
        return self._peer.start("lock", lease_ms=lease_ms, **self._lock_args)

    def lock(self, lease_ms: int | None = None, timeout: float = 5.0) -> None:
        """Wait until the lock is granted, at most ``timeout`` seconds (x SLACK)."""
        self.start_lock(lease_ms).result(timeout)

    def start_try_lock(self, wait_ms: int = 0, lease_ms: int | None = None) -> Call:
        """Start to wait for the lock, at most ``wait_ms``. The result is whether it was granted."""
        return self._peer.start("try_lock", wait_ms=wait_ms, lease_ms=lease_ms, **self._lock_args)

    def try_lock(self, wait_ms: int = 0, lease_ms: int | None = None) -> bool:
        """Wait for the lock, at most ``wait_ms``. Returns whether it was granted."""
        return bool(self.start_try_lock(wait_ms, lease_ms).result(5 + wait_ms / 1000))

    def unlock(self) -> None:
        """Release one hold.

        Raises:
            PeerError: with the name "RedissonLockError" if this owner does not hold it.
        """
        self._peer.call("unlock", **self._lock_args)

    def force_unlock(self) -> bool:
        """Delete the lock, whoever holds it. Returns whether it was held."""
        return bool(self._peer.call("force_unlock", **self._lock_args))

    def is_locked(self) -> bool:
        """Whether any client holds the lock."""
        return bool(self._peer.call("is_locked", **self._lock_args))

    def hold_count(self) -> int:
        """The number of holds of this owner."""
        return int(self._peer.call("hold_count", **self._lock_args))

    def is_held(self) -> bool:
        """Whether this owner holds the lock."""
        return self.hold_count() > 0
