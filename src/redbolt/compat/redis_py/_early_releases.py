"""Remembers the locks that this process has released inside an SQLAlchemy transaction.

Such a holder may commit only afterwards. A waiter that woke at once would read stale data nearly every time,
so the waiters for these locks poll, as redis-py's do.

A statement reveals the transaction. The start of one would not do: FastAPI often starts it in a dependency,
whose context the handler does not get.
"""

from __future__ import annotations

import logging
import sys
import weakref
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from redbolt._locks.holders.writes.patches import Patches
from redbolt._locks.holders.writes.sqlalchemy_hooks import is_autocommit, listen_to_statements
from redbolt.compat.redis_py._reports import name_of

__all__ = ["note_release", "used_transactions", "was_released_early", "watch_sqlalchemy"]

_MAX_NAMES: Final = 4096

_used: Final[ContextVar[tuple[weakref.ref[Any], ...]]] = ContextVar("redbolt_used_transactions", default=())

used_transactions: Final = _used.get  # bound once, since each release calls it
"""Return the transactions in which the caller has executed a statement. Some may have ended since."""

_names: Final[set[str]] = set()


def watch_sqlalchemy() -> None:
    """Listen to SQLAlchemy's statements from now on, if the program has imported it."""
    if sys.modules.get("sqlalchemy") is not None:
        _listen()


def note_release(lock: Any) -> None:
    """Remember the lock if one of the caller's `used_transactions` is still open."""
    if not _open_transactions():
        _used.set(())
        return
    name = name_of(lock)
    if name not in _names:
        if len(_names) >= _MAX_NAMES:
            _names.clear()  # the next release of a lock adds it again
        _names.add(name)
        _explain()


def was_released_early(lock: Any) -> bool:
    """Return whether this process has released a lock of that name inside a transaction."""
    return bool(_names) and name_of(lock) in _names


@cache
def _listen() -> None:
    hooks = Patches()
    try:
        listen_to_statements(hooks, _note_statement)
    except AttributeError, ImportError:  # a stub, or a version without these events
        return
    hooks.apply()


def _note_statement(*arguments: Any) -> None:
    if (context := arguments[-1]) is None:
        return
    connection = context.root_connection
    if (transaction := connection.get_transaction()) is None:
        return
    reference = weakref.ref(transaction)
    if reference not in used_transactions() and not is_autocommit(connection):
        _used.set((*_open_transactions(), reference))


def _open_transactions() -> list[weakref.ref[Any]]:
    return [each for each in used_transactions() if (transaction := each()) and transaction.is_active]


@cache
def _explain() -> None:
    logging.getLogger("redbolt").info(
        "a lock is released inside an SQLAlchemy transaction, so this process polls for it instead of being"
        " woken. If the lock protects that transaction's data, commit before the release"
    )
