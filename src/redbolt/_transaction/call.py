"""One call of ``transaction`` or ``update``: its checked arguments."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from redbolt._base.arguments import Seconds, check_bool
from redbolt._base.log import warn_once
from redbolt._operations.lock_object import RedisLock
from redbolt._profile.options import AcquireOptions
from redbolt._redis.packing import pack_command
from redbolt._transaction.commands import Item
from redbolt._transaction.keys import DataKeys
from redbolt._waiting.waiter import Piggyback

if TYPE_CHECKING:
    from redbolt._transaction.update import Update

__all__ = ["QueueEntry", "TransactionCall"]

_READS_BYTES: Final = (
    "the client has decode_responses=True, but a transaction reads bytes: pass decode=True to"
    " transaction() or update() for text, or decode=False to keep bytes"
)
_READS_COMPRESSED: Final = (
    "this configuration of valkey-glide compresses values, but a transaction reads them as they are"
    " stored: keep its strings below min_compression_size, or write them without compression"
)


_STRINGS = frozenset((str, bytes))
_key = attrgetter("_server_key")
_key_form = attrgetter("_lock_profile.key_form")


class TransactionCall:
    """The checked arguments of a transaction on ``source``, a lock or a `MultiLock`.

    Attributes:
        locks: one lock, or those of a `MultiLock`.
        options: how it waits for one lock; None: as the lock says.
        acquire_all: acquires the locks of a `MultiLock`, or raises; None for one lock.
        keys: checks further keys.
        items: what it reads at the start.
        commands: the packed commands that read them.
        decode: whether it reads text.
    """

    __slots__ = ("acquire_all", "commands", "decode", "items", "keys", "locks", "options")

    locks: Sequence[RedisLock]
    acquire_all: Callable[[], Any] | None
    commands: bytes
    items: dict[Item, None]
    keys: DataKeys

    def __init__(
        self,
        source: Any,
        keys: Sequence[object],
        decode: bool | None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
    ) -> None:
        several = getattr(type(source), "_for_transaction", None)
        locks: Sequence[RedisLock] = (source,)
        acquire_all = None
        if several is not None:
            locks, acquire_all = several(source, blocking, blocking_timeout)

        self.locks = locks
        self.acquire_all = acquire_all

        lock = locks[0]
        if not lock._lock_profile.has_transactions:
            lock._check_transactions()

        self.options: AcquireOptions | None = None
        if several is None and (blocking is not None or blocking_timeout is not None):
            self.options = lock._acquire_options(None, blocking, blocking_timeout)

        # The calls on a hot lock usually name the same keys, which are then checked only once.
        listed = (
            lock._lock_profile.table.queues.get((lock._server_key, lock._lock_engine))
            if acquire_all is None
            else None
        )
        queue = None if listed is None else listed()
        last = None if queue is None else queue.last_read
        forms = list(map(_key_form, locks))
        if last is not None and last[0] == keys and last[1] == forms:
            _, _, self.keys, self.items, self.commands = last
        else:
            self.keys = DataKeys(lock._lock_engine, list(map(_key, locks)), forms)
            self.items = self.keys.items(keys)
            self.commands = pack_command(*self.items)
            # Other keys may be equal and yet differ, as the fields 1 and 1.0 do.
            if queue is not None and _STRINGS.issuperset(map(type, keys)):
                queue.last_read = tuple(keys), forms, self.keys, self.items, self.commands

        self.decode = decode is not None and check_bool(decode, "decode")
        for form in forms:
            if decode is None and form.decodes:
                warn_once(_READS_BYTES)
            if form.compresses and keys:
                warn_once(_READS_COMPRESSED)


class QueueEntry(Piggyback):
    """A transaction in the queue of its lock. ``update`` is its `Update`; None for a ``with`` block."""

    def __init__(self, call: TransactionCall, update: Update | None = None) -> None:
        self.commands = call.commands
        self.count = len(call.items)
        self.call = call
        self.update = update
