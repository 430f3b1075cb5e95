"""One call of ``transaction`` or ``update``: its checked arguments."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from redbolt._base.arguments import check_bool
from redbolt._profile.options import AcquireOptions
from redbolt._transaction.keys import DataKeys, reading

if TYPE_CHECKING:
    from redbolt._lock.base import LockBase

__all__ = ["Call"]


L = TypeVar("L", bound="LockBase")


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
    """

    __slots__ = ("acquire_all", "commands", "decode", "items", "keys", "locks", "options")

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
        self.keys = DataKeys(locks[0]._engine, [lock._key for lock in locks])
        self.items = self.keys.items(keys)
        self.commands = reading(self.items)
        self.decode = decode is not None and check_bool(decode, "decode")
        if decode is None and locks[0]._profile.nodes[0].key_form.decodes:
            _warn_of_bytes()


@cache  # once in a process
def _warn_of_bytes() -> None:
    logging.getLogger("redbolt").warning(
        "the client has decode_responses=True, but a transaction reads bytes: pass decode=True to"
        " transaction() or update() for text, or decode=False to keep bytes"
    )
