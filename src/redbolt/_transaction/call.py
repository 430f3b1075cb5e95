"""One call of ``transaction`` or ``update``: its checked arguments."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from redbolt._base.arguments import check_bool
from redbolt._engine.drivers import LockSpec
from redbolt._profile.options import AcquireOptions
from redbolt._transaction.commands import Item
from redbolt._transaction.keys import DataKeys, reading
from redbolt._waiting.names import names, queues_of
from redbolt._waiting.queue import Queue, Reader

if TYPE_CHECKING:
    from redbolt._lock.base import LockBase
    from redbolt._transaction.update import Update

__all__ = ["Call", "Place", "for_clients_of"]


L = TypeVar("L", bound="LockBase")
_STRINGS = frozenset((str, bytes))


class Call(Generic[L]):
    """See the module.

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
        "_given",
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

    _given: Sequence[object] | None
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
        ahead = self._find_ahead(lock) if lock._key in names and acquire_all is None else None
        # Other keys may be equal and yet differ, as the fields 1 and 1.0 do.
        self._given = keys if _STRINGS.issuperset(map(type, keys)) else None
        if ahead is not None and ahead._given == keys:
            self.keys, self.items, self.commands = ahead.keys, ahead.items, ahead.commands
        else:
            self.keys = DataKeys(lock._engine, [each._key for each in locks])
            self.items = self.keys.items(keys)
            self.commands = reading(self.items)
        self.decode = decode is not None and check_bool(decode, "decode")
        if decode is None and lock._profile.nodes[0].key_form.decodes:
            _warn_of_bytes()

    def client_error(self, error: BaseException) -> BaseException:
        """See `for_clients_of`."""
        return for_clients_of(self.locks, error)

    def _find_ahead(self, lock: L) -> Call[Any] | None:
        """The call of the last waiter, if that is a transaction on an equal lock. Notes where it waits."""
        for queue in queues_of(lock._key, lock._layout.acquire):
            try:
                waiter = queue.waiters[-1]
            except IndexError:
                continue
            place = waiter.reader
            if (
                isinstance(place, Place)
                and place.call.locks[0]._profile is lock._profile
                and waiter.accepts_handoff
            ):
                self.queue, self.spec = queue, waiter.target
                return place.call
        return None


class Place(Reader):
    """A transaction in the queue of its lock. ``update`` is its `Update`; None for a ``with`` block."""

    __slots__ = ("call", "update")

    def __init__(self, call: Call[Any], update: Update | None = None) -> None:
        Reader.__init__(self, call.commands, len(call.items))
        self.call = call
        self.update = update


def for_clients_of(locks: Sequence[LockBase], error: BaseException) -> BaseException:
    """Give an error the classes that the client of each lock expects, and return it."""
    for lock in locks:
        lock._client_error(error)
    return error


@cache  # once in a process
def _warn_of_bytes() -> None:
    logging.getLogger("redbolt").warning(
        "the client has decode_responses=True, but a transaction reads bytes: pass decode=True to"
        " transaction() or update() for text, or decode=False to keep bytes"
    )
