"""The lock settings that an engine needs besides the key and token."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from redbolt._redis.protocol.commands import ACQUIRE, RENEW, Command
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["AttemptSettings", "Grant", "Settings"]


class AttemptSettings(Protocol):
    """The fields that an attempt reads from a `Settings` or a `redbolt._redis.engine.drivers.LockSpec`."""

    @property
    def lease_ms(self) -> int: ...
    @property
    def quorum(self) -> int: ...
    @property
    def drift_ns(self) -> int: ...
    @property
    def node_timeout_ns(self) -> int: ...
    @property
    def command(self) -> Command: ...


class Settings(NamedTuple):
    """How a lock is acquired and renewed. All locks of a profile share one instance.

    Attributes:
        lease_ms: the key's TTL, or 0 if the command takes no TTL and the lock never expires.
        quorum: how many nodes must say yes.
        drift_ns: the clock drift allowance, which is subtracted from each validity period.
        node_timeout_ns: how long a node may take to answer.
        command: the acquire command, which has ``tries`` set. Its arguments are the key, the token, any extra
            ones and the TTL.
        renew: renews the lease, given the key, the token and the TTL. None: the lease is only monitored.
        restore: sets the token again on a node that has lost it, or None. Takes the same arguments as
            ``renew``.
    """

    lease_ms: int
    quorum: int
    drift_ns: int
    node_timeout_ns: EncodedTimeout
    command: Command = ACQUIRE
    renew: Command | None = RENEW
    restore: Command | None = ACQUIRE


class Grant(Protocol):
    """The initial state of a renewal. A successful attempt's `Votes`, a lease or an earlier renewal
    can provide it.
    """

    @property
    def maybe_written(self) -> int: ...
    @property
    def started_ns(self) -> int: ...
    @property
    def valid_until_ns(self) -> int: ...
