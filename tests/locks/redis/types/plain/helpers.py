"""Shared by the tests of Lock and RedLock."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import redbolt
import redbolt._base.retry
from redbolt import NodesUnavailable, ReleaseUnconfirmed
from redbolt.local import LocalNode
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw

SCHEDULING_DELAY = 0.15 * SLACK
"""The longest time in seconds that a runnable thread may wait to be scheduled."""


@dataclass
class LockServers:
    """The servers of a lock: one for a Lock, several for a RedLock."""

    nodes: Sequence[LocalNode]
    engine_kind: str
    classes: Any = redbolt

    def lock(self, name: str | bytes = "name", timeout: float | None = 10, **options: Any) -> redbolt.Lock:
        """Make a lock on these servers. Each call makes another object."""
        if len(self.nodes) == 1:
            return self.classes.Lock(self.nodes[0].url, name, timeout, engine=self.engine_kind, **options)
        urls = [node.url for node in self.nodes]
        options.setdefault("node_timeout", LONG_NODE_TIMEOUT)
        return self.classes.RedLock(urls, name, timeout, engine=self.engine_kind, **options)

    def ask(self, *argv: str | bytes | int) -> list[Any]:
        """The reply of each server to a command."""
        return [raw(node, *argv) for node in self.nodes]

    def expect_reply(self, value: object, *argv: str | bytes | int) -> None:
        """Wait until each server gives this reply to a command.

        A RedLock returns when a quorum has replied, so the other servers may be late.
        """
        eventually(
            lambda: self.ask(*argv) == [value] * len(self.nodes), what=f"all answer {value!r} to {argv!r}"
        )

    def refusals(self) -> int:
        """Return how many blocking acquires were refused since the last ``CONFIG RESETSTAT``.

        Each refused waiter sends ``TYPE`` once, after a short delay if it shares the holder's local queue.
        """
        return int(raw(self.nodes[0], "INFO", "commandstats").get("cmdstat_type", {}).get("calls", 0))

    def expect_value(self, value: bytes | None, key: str = "name") -> None:
        """Check the value of the key on all servers."""
        self.expect_reply(value, "GET", key)

    def token(self, lock: redbolt.Lock) -> bytes:
        """Wait until all servers store the lock's token, and return the token."""
        assert lock.lease is not None
        self.expect_value(lock.lease.token, lock.lease.key.decode())
        return lock.lease.token

    def expect_ttl(self, min_seconds: float, max_seconds: float, key: str = "name") -> None:
        """Check the key's TTL on a quorum of the servers. An extension skips any server whose connection is
        not ready before the others have replied.
        """

        def check() -> bool:
            ttls = self.ask("PTTL", key)
            fitting = [ttl for ttl in ttls if min_seconds * 1000 <= ttl <= max_seconds * 1000]
            assert 2 * len(fitting) > len(ttls), f"{ttls} ms"
            return True

        eventually(check, 1, f"the key's TTL is {min_seconds} to {max_seconds} s")


def retry_until_available(operation: Callable[[], object]) -> None:
    """Retry the call until a quorum replies again, because reconnecting takes some time."""

    def done() -> bool:
        try:
            operation()
        except (NodesUnavailable, ReleaseUnconfirmed) as error:
            raise AssertionError(error) from error
        return True

    eventually(done, 2, "a quorum answers again")
