"""How each type of lock is stored on its servers: which commands it sends, and with which arguments."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import ClassVar

from redbolt._locks.redis.lease.holds import Terms
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import Settings, Votes
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    EXISTS,
    HAND_OFF,
    HOLDER_QUERIES,
    IS_OWNER,
    RELEASE,
    RENEW,
    SHORTEN,
    Command,
)
from redbolt._redis.protocol.keys import related_key
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["CommandCall", "Layout", "StringLayout", "related_key", "settings_for"]

type CommandCall = tuple[Command, tuple[bytes, ...]]
"""A command and its arguments after the key."""


class Layout:
    """Describes how a lock is stored in Redis, and which commands operate on it.

    Each lock type has its own subclass. A `StringLayout` does not depend on the lock name, so identically
    configured locks share one instance.

    Attributes:
        acquire: the command that acquires the lock if it is free. Arguments: the token, ``extra``, the lease
            in milliseconds.
        hand_off: the command that replaces the holder's token with the next holder's token, or None if the
            lock type does not support hand-offs.
        renew: the command that raises the TTL of the key. Arguments: the token, the lease in milliseconds.
        shorten: like ``renew``, but it also replaces a longer TTL.
        restore: the command that recreates the key on a server that has lost it, or None for single-server
            lock types.
        redis_type: the reply of ``TYPE`` for the key.
        is_reentrant: whether the holder may acquire the lock again.
        makes_tokens: whether tokens come from `new_token` and not from the engine.
        labels_tokens: whether the token format is unrestricted, so that a token can include a label that
            identifies the holder.
        extra: additional arguments of ``acquire``, sent between the token and the lease duration.
        channel: the channel on which a release is published; empty for none.
        is_read_write: whether this is the read lock or the write lock of a read-write lock.
        read_write_mode: "read" or "write" for the two halves of a read-write lock; empty for other locks. The
            halves share a key, but each has its own holders.
        is_shared: whether the lock can have several holders at once.
        retry_ms: the polling interval for a lock that can become free without a key change; 0 for no polling.
        is_fair: whether this is a fair lock, which the server grants strictly in request order.
        fair_entry_ttl_ms: how long the first waiter in a fair lock's server-side queue may be unresponsive
            before it is dropped; 0 if there is no such queue.
        has_queue: whether waiting processes join redbolt's queue on the server.
        has_related_keys: whether the lock needs keys besides its own.
        has_transactions: whether data can be changed together with the release.
        needs_release_reply: whether a release also stores data, and must therefore always wait for the reply.
        fence: the key prefix of the fencing counter.
        is_always_fenced: whether the lock always issues fencing tokens.
        is_locked: the command that checks whether an acquire would fail.
        holder_query: the command whose reply is the holder's token, with None as a placeholder for the key;
            None if the servers do not know the holder.
        reads: an encoded command that is pipelined with each acquire attempt, or empty. `note_grant` reads
            its reply.
        note_grant: an optional callback that receives each new lease and the server replies that granted it.
        after_release: an optional command that is sent after a release, without waiting for the reply.
        is_ready: whether an acquire can be sent immediately, without a preliminary query to the servers.
        has_holders: whether a grant stores a token with a lease. That of a counter does not.
    """

    acquire: ClassVar[Command]
    hand_off: ClassVar[Command | None]
    renew: ClassVar[Command]
    shorten: ClassVar[Command]
    restore: ClassVar[Command | None] = None
    redis_type: ClassVar[str]
    is_reentrant: ClassVar[bool] = False
    makes_tokens: ClassVar[bool] = False
    labels_tokens: ClassVar[bool] = False
    is_read_write: ClassVar[bool] = False
    read_write_mode: ClassVar[bytes] = b""
    is_shared: ClassVar[bool] = False
    retry_ms: ClassVar[int] = 0
    is_fair: ClassVar[bool] = False
    fair_entry_ttl_ms: ClassVar[int] = 0
    has_queue: ClassVar[bool] = False
    has_related_keys: ClassVar[bool] = True
    has_transactions: ClassVar[bool] = False
    needs_release_reply: ClassVar[bool] = False
    fence: ClassVar[str] = "redbolt_fence"
    is_always_fenced: ClassVar[bool] = False
    is_locked: ClassVar[CommandCall] = (EXISTS, ())
    holder_query: ClassVar[tuple[bytes | None, ...] | None] = None

    extra: tuple[bytes, ...] = ()
    channel: bytes = b""
    reads: bytes = b""
    note_grant: Callable[[Lease, Votes], None] | None = None
    after_release: CommandCall | None = None
    is_ready: bool = True
    has_holders: bool = True

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        """Create the layout for the lock ``key`` on ``nodes``."""

    def new_token(self) -> bytes:
        """Return a new owner token for one acquire attempt."""
        raise NotImplementedError

    def read_token_for_writer(self, write_token: bytes) -> bytes:
        """Return a read lock token for a caller that already holds the write lock with token
        ``write_token``.
        """
        raise NotImplementedError

    def release(self, lease: Lease) -> CommandCall:
        """Return the command that releases the lease by deleting its token."""
        raise NotImplementedError

    def extend(self, lease: Lease, length_ms: int, shortens: bool) -> CommandCall:
        """Return the command that sets the key's TTL, provided that the key still has the lease's token.
        Unless it ``shortens``, it keeps a longer TTL.
        """
        return self.shorten if shortens else self.renew, (lease.value, b"%d" % length_ms)

    def is_owner(self, lease: Lease) -> CommandCall:
        """Return the command that checks whether the key still has the lease's token."""
        raise NotImplementedError

    def force_unlock(self) -> CommandCall:
        """Return the command that releases the lock regardless of its holder."""
        raise NotImplementedError

    def owner_of(self, token: bytes) -> tuple[str, int] | tuple[()]:
        """Extract the host and pid from a token that has no holder label. Return () if they are missing."""
        return ()


class StringLayout(Layout):
    """A string key with a random token as its value, compatible with redis-py, redlock-py, redsync and
    node-redlock.
    """

    acquire = ACQUIRE
    hand_off: ClassVar[Command | None] = HAND_OFF
    renew = RENEW
    shorten = SHORTEN
    restore: ClassVar[Command | None] = ACQUIRE
    redis_type = "string"
    has_queue = True
    has_related_keys = False
    has_transactions = True
    holder_query = HOLDER_QUERIES["string"]
    labels_tokens = True

    def release(self, lease: Lease) -> CommandCall:
        return RELEASE, (lease.value,)

    def is_owner(self, lease: Lease) -> CommandCall:
        return IS_OWNER, (lease.value, b"%d" % len(lease.value))


def _settings_for(
    layout: type[Layout], terms: Terms, quorum: int, node_timeout_ns: EncodedTimeout
) -> Settings:
    renew, restore = (layout.renew, layout.restore) if terms.renewed else (None, None)
    return Settings(
        terms.lease_ms, quorum, terms.drift_ns, node_timeout_ns, layout.acquire, renew=renew, restore=restore
    )


settings_for: Callable[[type, Terms, int, int], Settings] = lru_cache(maxsize=256)(_settings_for)
"""Return the engine's acquire and renewal settings for a layout, lease terms, quorum and server timeout."""
