"""Shared by the tests of ReentrantLock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import redbolt
from redbolt import ReentrantLock
from redbolt.local import LocalNode
from tests.support.clients import Client, HasAddress, raw
from tests.support.resp import parse_command, reply_length


class Subscriber:
    """A subscriber to a pub/sub channel."""

    def __init__(self, node: HasAddress, channel: str) -> None:
        self._node, self._channel = node, channel
        self._client = Client(node)
        received = self._client.ask("SUBSCRIBE", channel)
        self._buffer = received[reply_length(received) :]  # a message may follow the reply

    def new_messages(self) -> list[bytes]:
        """Return all messages that were published between the previous call and this one."""
        raw(self._node, "PUBLISH", self._channel, "end of this look")
        messages: list[bytes] = []
        while True:
            found = parse_command(self._buffer)
            if found is None:
                more = self._client.read()
                assert more, "the server has hung up"
                self._buffer += more
                continue
            (_, channel, message), length = found
            self._buffer = self._buffer[length:]
            assert channel == self._channel.encode()
            if message == b"end of this look":
                return messages
            messages.append(message)

    def close(self) -> None:
        self._client.__exit__()


@dataclass
class LockServer:
    """Creates reentrant locks on one server with one engine, and inspects their keys."""

    node: LocalNode
    engine_kind: str
    classes: Any = redbolt

    def lock(self, name: str | bytes = "name", timeout: float | None = 10, **options: Any) -> ReentrantLock:
        """Make a lock. Each call makes another object."""
        return self.classes.ReentrantLock(self.node.url, name, timeout, engine=self.engine_kind, **options)

    def other_client_lock(
        self, name: str | bytes = "name", timeout: float | None = 10, **options: Any
    ) -> ReentrantLock:
        """Create a lock that acts as a separate client. It uses an alias of the server's address, so it
        shares no local state with other locks.
        """
        url = self.node.url.replace("//127.0.0.1:", "//127.1:")
        return self.classes.ReentrantLock(url, name, timeout, engine=self.engine_kind, **options)

    def ask(self, *argv: str | bytes | int) -> Any:
        """The server's reply to a command."""
        return raw(self.node, *argv)

    def holders(self, name: str | bytes = "name") -> dict[bytes, bytes]:
        """The hash of the lock: the hold count of each owner."""
        return cast(dict[bytes, bytes], raw(self.node, "HGETALL", name))

    def counts(self, name: str | bytes = "name") -> list[int]:
        """The hold counts of all owners."""
        return [int(count) for count in self.holders(name).values()]

    def assert_ttl(self, min_seconds: float, max_seconds: float, name: str | bytes = "name") -> None:
        """Check the TTL of the key, in seconds."""
        assert min_seconds * 1000 <= raw(self.node, "PTTL", name) <= max_seconds * 1000

    def locks(self) -> list[bytes]:
        """Return all keys except the unlock latches, which are deleted shortly after a release."""
        return [key for key in raw(self.node, "KEYS", "*") if not key.startswith(b"redisson_unlock_latch:")]

    def refusals(self) -> int:
        """Count the blocking acquires refused since the last ``CONFIG RESETSTAT``. Each sends
        ``TYPE`` once.
        """
        return int(raw(self.node, "INFO", "commandstats").get("cmdstat_type", {}).get("calls", 0))


def owner_of(lock: ReentrantLock) -> bytes:
    """The owner under which this thread holds the lock."""
    assert lock.lease is not None
    return lock.lease.token


OPERATIONS: dict[str, Callable[[ReentrantLock], object]] = {
    "release": lambda lock: lock.release(),
    "extend": lambda lock: lock.extend(1),
    "reacquire": lambda lock: lock.reacquire(),
}
