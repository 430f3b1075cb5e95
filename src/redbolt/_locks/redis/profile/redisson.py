"""Data layouts of the Redisson-compatible locks. They use Redisson's keys, hash fields and channels."""

from __future__ import annotations

from typing import ClassVar, Final

from redbolt._base import process
from redbolt._base.tokens import client_id, read_client_id
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.profile.layout import CommandCall, Layout
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import on_close, on_idle
from redbolt._redis.engine.contract import MAX_KEY
from redbolt._redis.protocol.commands import (
    COUNT_ACQUIRE,
    FAIR_ACQUIRE,
    FAIR_FORCE_UNLOCK,
    FAIR_RELEASE,
    HOLDER_QUERIES,
    LATCH_WAIT,
    PERMIT_ACQUIRE,
    PERMIT_NONE_FREE,
    PERMIT_RELEASE,
    PERMIT_RENEW,
    PERMIT_SHORTEN,
    READ_ACQUIRE,
    READ_RELEASE,
    READ_RENEW,
    READ_SHORTEN,
    READ_WRITE_FORCE_UNLOCK,
    READ_WRITE_MODE,
    REENTRANT_ACQUIRE,
    REENTRANT_FORCE_UNLOCK,
    REENTRANT_HAND_OFF,
    REENTRANT_IS_OWNER,
    REENTRANT_RELEASE,
    REENTRANT_RENEW,
    REENTRANT_RESTORE,
    REENTRANT_SET_COUNT,
    REENTRANT_SHORTEN,
    RENEW,
    WRITE_ACQUIRE,
    WRITE_RELEASE,
    WRITE_RENEW,
    WRITE_SHORTEN,
    Command,
)
from redbolt._redis.protocol.keys import with_hash_tag

__all__ = [
    "CountLayout",
    "FairLayout",
    "FencedLayout",
    "LatchLayout",
    "PermitLayout",
    "ReadLayout",
    "RedissonLayout",
    "WriteLayout",
]

# The TTL of a release receipt: a key that lets a retried release see that the first attempt succeeded. The
# TTL is longer than the retry period. Redisson itself uses 16 to 20 s.
_RECEIPT_TTL_MS: Final = b"20000"
_POLL_INTERVAL_MS: Final = 750


_CHANNEL_PREFIX: Final = b"redisson_lock__channel:"


class _OwnerNames:
    """Format strings for the names that identify this process as a lock owner on a set of servers.

    A forked child creates its own format strings.

    Attributes:
        owner: the format of an owner name; takes a number.
        receipt_key: the format of a release receipt's key; takes the hash-tagged lock key and a number.
    """

    __slots__ = ("generation", "nodes", "owner", "receipt_key")

    def __init__(self, nodes: tuple[Node, ...]) -> None:
        self.generation = process.generation
        self.nodes = nodes
        self.owner = client_id(nodes).replace(b"%", b"%%") + b":%d"
        self.receipt_key = b"redisson_unlock_latch:%b:" + process.client_id(nodes)[-12:] + b"%020x"


_MAX_CACHED_NAMES: Final = 64
# This cache is keyed by the id() of the node tuple, because hashing the nodes is slow.
_names_cache: dict[int, _OwnerNames] = {}
on_close(_names_cache.clear)
# Clear the cache when idle, because cached nodes would keep their credential providers alive.
on_idle(lambda is_surplus: _names_cache.clear())


def _owner_names(nodes: tuple[Node, ...]) -> _OwnerNames:
    # A cache entry references its node tuple, so the tuple's id cannot be reused.
    names = _names_cache.get(id(nodes))
    if names is None or names.generation != process.generation:
        if len(_names_cache) >= _MAX_CACHED_NAMES:
            _names_cache.clear()
        names = _names_cache[id(nodes)] = _OwnerNames(nodes)
    return names


class _OwnerHashLayout(Layout):
    """Base class for locks that are stored as a Redis hash with one field per owner."""

    redis_type = "hash"
    is_reentrant = True
    makes_tokens = True
    holder_query = HOLDER_QUERIES["hash"]

    def is_owner(self, lease: Lease) -> CommandCall:
        return REENTRANT_IS_OWNER, (lease.value,)

    def owner_of(self, token: bytes) -> tuple[str, int] | tuple[()]:
        return read_client_id(token)


class RedissonLayout(_OwnerHashLayout):
    """A hash with one field that maps the owner to its hold count, compatible with Redisson's ``RLock``.

    An owner name consists of the client id and a number, as in Redisson. However, each acquisition gets a new
    owner name, so the name also serves as the lock's unique token.
    """

    acquire = REENTRANT_ACQUIRE
    hand_off: ClassVar[Command | None] = REENTRANT_HAND_OFF
    renew = REENTRANT_RENEW
    restore: ClassVar[Command | None] = REENTRANT_RESTORE
    has_queue = True
    has_transactions = True

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        self._nodes = nodes
        self._tagged_key = with_hash_tag(key)
        self.channel = channel = _CHANNEL_PREFIX + self._tagged_key
        self.extra = (channel,)
        # The key of a release receipt is 32 bytes longer than the channel name, and must fit the limit too.
        if len(channel) + 32 > MAX_KEY:
            raise ValueError(
                f"prefix and name are too long: {len(key)} bytes leave no room for the suffixes of the"
                " lock's other keys"
            )

    def new_token(self) -> bytes:
        return _owner_names(self._nodes).owner % process.number()

    def release(self, lease: Lease) -> CommandCall:
        # Create the receipt key only once, so that a retried release uses the same key.
        if not lease.receipt_key:
            lease._note_receipt_key(
                _owner_names(self._nodes).receipt_key % (self._tagged_key, process.number())
            )
        return REENTRANT_RELEASE, (lease.value, self.channel, lease.receipt_key, _RECEIPT_TTL_MS)

    def extend(self, lease: Lease, length_ms: int, shortens: bool) -> CommandCall:
        command = REENTRANT_SHORTEN if shortens else REENTRANT_SET_COUNT
        return command, (lease.value, b"%d" % length_ms, b"%d" % lease._server_hold_count())

    def force_unlock(self) -> CommandCall:
        return REENTRANT_FORCE_UNLOCK, (self.channel,)


class FencedLayout(RedissonLayout):
    """A `RedissonLayout` with a fence counter, compatible with Redisson's ``RFencedLock``."""

    fence = "redisson_lock_token"
    is_always_fenced = True


class FairLayout(RedissonLayout):
    """A `RedissonLayout` with a queue on the server, compatible with Redisson's ``RFairLock``. Each waiter
    has a channel of its own.
    """

    acquire = FAIR_ACQUIRE
    hand_off = None
    restore = None
    has_queue = False  # a fair lock uses Redisson's queue instead
    # Transactions are not supported, because a commit would not notify the next waiter.
    has_transactions = False
    retry_ms = 1500
    is_fair = True
    fair_entry_ttl_ms = 3000

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        super().__init__(key, nodes)
        self.extra = (b"0",)

    def release(self, lease: Lease) -> CommandCall:
        return FAIR_RELEASE, (lease.value, b"0")

    def force_unlock(self) -> CommandCall:
        return FAIR_FORCE_UNLOCK, (b"",)


class _ReadWriteLayout(_OwnerHashLayout):
    """A hash with a mode and a field for each owner, compatible with Redisson's ``RReadWriteLock``.

    Each acquisition gets a new owner name, as in `RedissonLayout`. The hold count is not stored.
    """

    delete: ClassVar[Command]
    is_read_write = True
    hand_off = None
    retry_ms = _POLL_INTERVAL_MS

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        self._nodes = nodes
        self.channel = b"redisson_rwlock:" + with_hash_tag(key)

    def release(self, lease: Lease) -> CommandCall:
        return self.delete, (lease.value,)

    def force_unlock(self) -> CommandCall:
        return READ_WRITE_FORCE_UNLOCK, (self.read_write_mode,)


class ReadLayout(_ReadWriteLayout):
    """The shared (read) side of a read-write lock."""

    acquire = READ_ACQUIRE
    delete = READ_RELEASE
    renew = READ_RENEW
    shorten = READ_SHORTEN
    extra = (b"",)  # by default, the reader does not belong to a group of waiting readers
    read_write_mode = b"read"
    is_shared = True
    is_locked = READ_WRITE_MODE, (b"write",)

    def new_token(self) -> bytes:
        return _owner_names(self._nodes).owner % process.number()

    def read_token_for_writer(self, write_token: bytes) -> bytes:
        return b"%b:%d" % (write_token.removesuffix(b":write"), process.number())


class WriteLayout(_ReadWriteLayout):
    """The exclusive (write) side of a read-write lock."""

    acquire = WRITE_ACQUIRE
    delete = WRITE_RELEASE
    renew = WRITE_RENEW
    shorten = WRITE_SHORTEN
    read_write_mode = b"write"
    extra = (b"",)  # by default, the writer does not register as waiting
    has_queue = True

    def new_token(self) -> bytes:
        return _owner_names(self._nodes).owner % process.number() + b":write"


class PermitLayout(Layout):
    """A count of free permits, and a sorted set with the expiry times of held permits, compatible with
    Redisson's ``RPermitExpirableSemaphore``.
    """

    acquire = PERMIT_ACQUIRE
    renew = PERMIT_RENEW
    shorten = PERMIT_SHORTEN
    hand_off = None
    redis_type = "string"
    is_shared = True
    # Waiters must poll, because a dead holder's permit expires without any key change to notify them.
    retry_ms = _POLL_INTERVAL_MS
    has_queue = True
    is_locked = PERMIT_NONE_FREE, ()

    def __init__(self, key: bytes, nodes: tuple[Node, ...], permits: int) -> None:
        self.extra = (b"%d" % permits,)
        self.channel = b"redisson_sc:" + with_hash_tag(key)

    def release(self, lease: Lease) -> CommandCall:
        return PERMIT_RELEASE, (lease.value,)

    def is_owner(self, lease: Lease) -> CommandCall:
        return PERMIT_RENEW, (lease.value, b"0")


class CountLayout(Layout):
    """A count of free permits, compatible with Redisson's ``RSemaphore``. The holders are not stored."""

    acquire = COUNT_ACQUIRE
    has_holders = False
    renew = RENEW
    hand_off = None
    redis_type = "string"
    is_shared = True
    retry_ms = _POLL_INTERVAL_MS
    has_queue = True

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        self.extra = (b"1",)
        self.channel = b"redisson_sc:" + with_hash_tag(key)


class LatchLayout(Layout):
    """A counter, compatible with Redisson's ``RCountDownLatch``. Waiting for it does not acquire a lease."""

    acquire = LATCH_WAIT
    has_holders = False
    has_related_keys = False
    renew = RENEW
    hand_off = None
    redis_type = "string"
    is_shared = True

    def __init__(self, key: bytes, nodes: tuple[Node, ...]) -> None:
        self.channel = b"redisson_countdownlatch__channel__{%b}" % key
