"""Validates and stores the arguments of a ``transaction`` or ``update`` call."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, override

from redbolt._base.arguments import Seconds, check_bool
from redbolt._base.log import warn_once
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._locks.redis.transaction.commands import GET, Item
from redbolt._locks.redis.transaction.keys import DataKeys
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.clients.key_names import PLAIN_KEY_FORM, KeyForm
from redbolt._redis.engine.drivers import Sender
from redbolt._redis.protocol.keys import check_braces
from redbolt._redis.protocol.packing import pack_command

if TYPE_CHECKING:
    from redbolt._locks.redis.transaction.update import Update

__all__ = ["TransactionCall", "WaitingTransaction"]

_DECODE_WARNING: Final = (
    "the client has decode_responses=True, but a transaction reads bytes: pass decode=True to"
    " transaction() or update() for text, or decode=False to keep bytes"
)
_COMPRESSION_WARNING: Final = (
    "this configuration of valkey-glide compresses values, but a transaction reads them as they are"
    " stored: keep its strings below min_compression_size, or write them without compression"
)


_STRING_TYPES = frozenset((str, bytes))
_server_key_of = attrgetter("_server_key")
_key_form_of = attrgetter("_lock_profile.key_form")

type _Reads = tuple[dict[Item, None], dict[object, Item], bytes]
"""A tuple of `TransactionCall.items`, `TransactionCall.string_items` and `TransactionCall.commands`."""
_MAX_CACHED_READS: Final = 128
_MAX_CACHED_BYTES: Final = 8_000  # the maximum size of one cache entry's packed commands
_reads_cache: dict[tuple[KeyForm, int | None, tuple[object, ...]], _Reads] = {}
"""Caches the read commands of recent single-lock calls, to avoid checking and packing the same keys again.

The cache key consists of the client's key settings, the cluster slot and the data keys. The gain is measured
by the instruction-count benchmarks "transaction" and "update".
"""


@lru_cache
def _multi_lock_method(kind: type) -> Any:
    """Return the method that lists a `MultiLock`'s locks, or None for any other class.

    The result is cached, because a failed attribute lookup is slow.
    """
    return getattr(kind, "_transaction_members", None)


class TransactionCall:
    """The checked arguments of a transaction on ``source``, a lock or a `MultiLock`.

    Attributes:
        locks: one lock, or those of a `MultiLock`.
        options: the acquire options for a single lock; None to use the lock's defaults.
        acquire_all: acquires the locks of a `MultiLock`, or raises; None for one lock.
        items: the items to read at the start. This dict and `string_items` may be shared with other calls.
        string_items: maps each key that the caller passed to the GET command that reads it.
        commands, count: the packed commands that read the items, and their number.
        decode: whether values are decoded to text.
    """

    __slots__ = (
        "_keys",
        "acquire_all",
        "commands",
        "count",
        "decode",
        "items",
        "locks",
        "options",
        "string_items",
        "undo",
    )

    locks: Sequence[RedisLock]
    acquire_all: Callable[[], Any] | None
    commands: bytes
    items: dict[Item, None]
    string_items: dict[object, Item]

    def __init__(
        self,
        source: Any,
        keys: tuple[object, ...],
        decode: bool | None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
    ) -> None:
        kind: type = type(source)
        multi_lock_method = _multi_lock_method(kind)
        locks: Sequence[RedisLock] = (source,)
        acquire_all = None
        if multi_lock_method is not None:
            locks, acquire_all = multi_lock_method(source, blocking, blocking_timeout)

        self.locks = locks
        self.acquire_all = acquire_all

        lock = locks[0]
        if not lock._lock_profile.has_transactions:
            lock._check_transactions()

        self.options: AcquireOptions | None = None
        if multi_lock_method is None and (blocking is not None or blocking_timeout is not None):
            self.options = lock._acquire_options(None, blocking, blocking_timeout)

        self._keys: DataKeys | None = None
        # Cache only string keys: others can compare equal but encode differently, like fields 1 and 1.0.
        uses_fast_path = multi_lock_method is None and _STRING_TYPES.issuperset(map(type, keys))
        self.items, self.string_items, self.commands = (
            self._cached_reads(lock, keys) if uses_fast_path else self._build_reads(keys)
        )

        self.count = len(self.items)
        self.undo: Callable[[Sender], None] | None = None

        self.decode = decode is not None and check_bool(decode, "decode")
        for lock in locks:
            form = lock._lock_profile.key_form
            if form is PLAIN_KEY_FORM:
                continue
            if decode is None and form.decodes:
                warn_once(_DECODE_WARNING)
            if form.compresses and keys:
                warn_once(_COMPRESSION_WARNING)

    def run_with_acquire(
        self, token: bytes, command: tuple[bytes, ...], undo: Callable[[Sender], None]
    ) -> None:
        """Make the first attempt on a single lock with this token, and send a command before its reads.

        The command also runs if that attempt fails, and with later ones. ``undo`` is called if the first
        attempt is undone.
        """
        # With a token, the acquire skips its fast path, which would choose another.
        self.options = (self.options or self.locks[0]._acquire_options())._replace(token=token)
        self.undo = undo
        self.commands = pack_command(command) + self.commands
        self.count += 1

    @property
    def keys(self) -> DataKeys:
        """The validator for this transaction's keys, created on first use."""
        if self._keys is None:
            locks = self.locks
            self._keys = DataKeys(
                locks[0]._lock_engine, list(map(_server_key_of, locks)), list(map(_key_form_of, locks))
            )
        return self._keys

    def _build_reads(self, keys: Sequence[object]) -> _Reads:
        """Check the keys, and pack the commands that read them."""
        data_keys = self.keys
        items = data_keys.items(keys)
        return items, data_keys.string_items.copy(), pack_command(*items)

    def _cached_reads(self, lock: RedisLock, keys: tuple[object, ...]) -> _Reads:
        """Return the result of `_build_reads`, using a cache. A hit repeats only the checks on the lock's
        name.
        """
        slot = lock._lock_engine.slot
        cache_key = lock._lock_profile.key_form, slot, keys
        reads = _reads_cache.get(cache_key)
        if reads is not None and (GET, lock._server_key) not in reads[0]:
            if slot is not None:
                check_braces(lock._server_key)
            return reads

        reads = _, _, commands = self._build_reads(keys)
        if len(commands) <= _MAX_CACHED_BYTES:
            if len(_reads_cache) >= _MAX_CACHED_READS:
                _reads_cache.clear()
            _reads_cache[cache_key] = reads
        return reads


class WaitingTransaction(PipelinedCommands):
    """A transaction that waits for its lock. ``update`` is the `Update`, or None for a ``with`` block."""

    def __init__(self, call: TransactionCall, update: Update | None = None) -> None:
        self.commands = call.commands
        self.count = call.count
        self.call = call
        self.update = update
        if call.undo is not None and call.options is not None:
            self.first_token = call.options.token

    @override
    def undo(self, engine: Sender) -> None:
        if self.call.undo is not None:
            self.call.undo(engine)
