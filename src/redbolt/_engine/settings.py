"""What an engine needs to know of a lock besides its key and token."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from redbolt._redis.commands import ACQUIRE, EXTEND, Command

__all__ = ["AttemptSettings", "Grant", "Settings"]


class AttemptSettings(Protocol):
    """What an attempt reads of a `Settings` or of a `redbolt._engine.drivers.LockSpec`."""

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
    """How a lock is acquired and renewed. All locks of a profile share one.

    Attributes:
        lease_ms: the TTL of the key; 0 for a command that takes none, whose grant is valid forever.
        quorum: how many nodes must say yes.
        drift_ns: subtracted from each validity.
        node_timeout_ns: how long a node may take to answer.
        command: one that ``tries``. Its arguments are the key, the token, any extra ones and the TTL.
        renew: renews the lease, given the key, the token and the TTL. None: the lease is only monitored.
        restore: with the same arguments, sets the token again on a node that has lost it; or None.
    """

    lease_ms: int
    quorum: int
    drift_ns: int
    node_timeout_ns: int
    command: Command = ACQUIRE
    renew: Command | None = EXTEND
    restore: Command | None = ACQUIRE


class Grant(Protocol):
    """What a renewal starts from: the votes of a granted attempt, a lease, or an earlier renewal."""

    @property
    def maybe_written(self) -> int: ...
    @property
    def started_ns(self) -> int: ...
    @property
    def valid_until_ns(self) -> int: ...
