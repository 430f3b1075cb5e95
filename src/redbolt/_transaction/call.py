"""One call of ``transaction`` or ``update``: its checked arguments."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, TypeVar

from redbolt._base.arguments import check_bool
from redbolt._base.log import warn_once
from redbolt._engine.drivers import LockSpec
from redbolt._operations.lock_object import RedisLock
from redbolt._profile.options import AcquireOptions
from redbolt._transaction.commands import Item
from redbolt._transaction.keys import DataKeys, reading
from redbolt._waiting.names import names, queues_of
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import Reader

__all__ = ["Call", "QueueEntry"]

_READS_BYTES: Final = (
    "the client has decode_responses=True, but a transaction reads bytes: pass decode=True to"
    " transaction() or update() for text, or decode=False to keep bytes"
)
_READS_COMPRESSED: Final = (
    "this configuration of valkey-glide compresses values, but a transaction reads them as they are"
    " stored: keep its strings below min_compression_size, or write them without compression"
)


L = TypeVar("L", bound=RedisLock, covariant=True)
_STRINGS = frozenset((str, bytes))


class Call(Generic[L]):
    """The checked arguments of a transaction.

    Attributes:
        locks: one lock, or those of a `MultiLock`.
        options: how it waits for one lock; None: as the lock says.
        acquire_all: acquires the locks of a `MultiLock`, or raises; None for one lock.
        keys: checks further keys.
        items: what it reads at the start.
        commands: the packed commands that read them.
        decode: whether it reads text.
        queue, spec: those of a waiting transaction on an equal lock. Without one, the queue is None.
    """

    __slots__ = (
        "acquire_all",
        "commands",
        "decode",
        "items",
        "keys",
        "locks",
        "options",
        "queue",
        "spec",
    )

    commands: bytes
    items: dict[Item, None]
    keys: DataKeys
    spec: LockSpec

    def __init__(
        self,
        locks: Sequence[L],
        keys: Sequence[object],
        options: AcquireOptions | None,
        decode: bool | None,
        acquire_all: Callable[[], Any] | None = None,
    ) -> None:
        self.locks = locks
        self.acquire_all = acquire_all
        self.options = options
        self.queue: Queue | None = None
        lock = locks[0]
        entry = names.get(lock._key) if acquire_all is None else None
        name = None if entry is None else entry()
        last = None
        if name is not None:
            self._find_queue(lock)
            last = name.last_read
        forms = [each._profile.nodes[0].key_form for each in locks]
        if last is not None and last[0] is lock._engine and last[1] == keys and last[2] == forms:
            _, _, _, self.keys, self.items, self.commands = last
        else:
            self.keys = DataKeys(lock._engine, [each._key for each in locks], forms)
            self.items = self.keys.items(keys)
            self.commands = reading(self.items)
            # Other keys may be equal and yet differ, as the fields 1 and 1.0 do.
            if name is not None and _STRINGS.issuperset(map(type, keys)):
                name.last_read = lock._engine, tuple(keys), forms, self.keys, self.items, self.commands
        self.decode = decode is not None and check_bool(decode, "decode")
        for form in forms:
            if decode is None and form.decodes:
                warn_once(_READS_BYTES)
            if form.compresses and keys:
                warn_once(_READS_COMPRESSED)

    def _find_queue(self, lock: RedisLock) -> None:
        """Note where the last waiter waits, if that is a transaction on an equal lock."""
        for queue in queues_of(lock._key, lock._layout.acquire):
            if not queue.waiters:
                continue
            try:
                waiter = queue.waiters[-1]
            except IndexError:
                continue
            entry = waiter.reader
            if (
                isinstance(entry, QueueEntry)
                and entry.call.locks[0]._profile is lock._profile
                and waiter.accepts_handoff
            ):
                self.queue, self.spec = queue, waiter.spec
                return


class QueueEntry(Reader):
    """A transaction in the queue of its lock. ``update`` is its `Update`; None for a ``with`` block."""

    __slots__ = ("call", "update")

    def __init__(self, call: Call[Any], update: Any = None) -> None:
        Reader.__init__(self, call.commands, len(call.items))
        self.call = call
        self.update = update
