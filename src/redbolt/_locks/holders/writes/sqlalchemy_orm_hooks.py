"""Reports the changes that SQLAlchemy's sessions have yet to flush, and the ends of their transactions.

Events report the ends. Three private methods are wrapped, since no event of a session fires when an object
is changed or marked as deleted, and none follows a flush that fails.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container
from importlib import import_module
from typing import Any, Final, override

from redbolt._locks.holders.writes.logs import current_logs, note_write
from redbolt._locks.holders.writes.patches import Patches
from redbolt._locks.holders.writes.sqlalchemy_hooks import (
    aborted_transactions,
    joined_transactions,
    sync_counterpart,
)
from redbolt._locks.holders.writes.transactions import Transaction

__all__ = ["patches"]

_released_savepoints: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def patches() -> Patches:
    """Return the hooks for SQLAlchemy's ORM."""
    orm = import_module("sqlalchemy.orm")

    hooks = Patches()
    hooks.listen(orm.Session, "after_begin", _after_begin)
    hooks.listen(orm.Session, "after_commit", _after_commit)
    hooks.listen(orm.Session, "after_transaction_end", _after_transaction_end)
    hooks.wrap(orm.Session, "_before_attach", _add_or_delete)
    hooks.wrap(orm.Session, "_flush", _flush)
    hooks.wrap(orm.InstanceState, "_modified_event", _change)
    return hooks


class _Changes(Transaction):
    """What a session has yet to flush."""

    @override
    def savepoints(self, owner: Any) -> Container[object]:
        savepoints = weakref.WeakSet[Any]()
        transaction = owner.get_nested_transaction()
        while transaction is not None:
            savepoints.add(transaction)
            transaction = transaction.parent
        return savepoints

    @override
    def has_writes(self, owner: Any) -> bool:
        return bool(owner.new or owner.deleted or any(map(owner.is_modified, owner.dirty)))

    @override
    def is_used_by(self, argument: object) -> bool:
        return sync_counterpart(argument) is self.owner()


def _note_joins(root: Any) -> bool:
    """Note and return whether a session's outermost transaction is inside one that it cannot commit."""
    has_joined = False
    for connection, transaction, should_commit, _ in root._connections.values():
        outer = connection.get_transaction()
        if outer is not None and not (should_commit and transaction is outer):
            joined_transactions.add(outer)
            has_joined = True
    return has_joined


def _joins_a_transaction(session: Any) -> bool:
    """Return whether the session has joined a connection's transaction, or will at its first statement."""
    root = session.get_transaction()
    if root is not None and root._connections:
        return _note_joins(root)
    in_transaction = getattr(session.bind, "in_transaction", None)  # an engine has no such method
    return bool(in_transaction and in_transaction() and session.join_transaction_mode != "control_fully")


def _note_change(session: Any) -> None:
    if session is not None and not _joins_a_transaction(session):
        note_write(_Changes.of(session))


def _add_or_delete(attach: Callable[..., bool], session: Any, *args: Any) -> bool:
    is_new = attach(session, *args)
    if current_logs.get():
        _note_change(session)
    return is_new


def _change(change: Callable[..., None], state: Any, *args: Any, **kwargs: Any) -> None:
    change(state, *args, **kwargs)
    if current_logs.get():
        _note_change(state.session)


def _flush(flush: Callable[..., None], session: Any, *args: Any, **kwargs: Any) -> None:
    """A function's query may flush what its caller changed earlier. That is no write of the function."""
    logs = current_logs.get()
    if not logs:
        flush(session, *args, **kwargs)
        return
    changes = Transaction.find(session)
    authors = tuple(log for log in logs if changes is not None and changes in log)
    with current_logs.set(authors):
        flush(session, *args, **kwargs)


def _after_begin(_session: Any, transaction: Any, _connection: Any) -> None:
    if transaction.parent is None:
        _note_joins(transaction)


def _after_commit(session: Any) -> None:
    if changes := Transaction.find(session):
        if savepoint := session.get_nested_transaction():
            _released_savepoints.add(savepoint)
        else:
            changes.end(not _was_aborted(session))


def _was_aborted(session: Any) -> bool:
    """Return whether the database has answered one of the session's COMMITs with a rollback."""
    entries = session.get_transaction()._connections.values()
    return any(transaction in aborted_transactions for _, transaction, *_ in entries)


def _after_transaction_end(session: Any, transaction: Any) -> None:
    if changes := Transaction.find(session):
        if transaction.parent is None:
            changes.end(False)
        elif transaction.nested and transaction not in _released_savepoints:
            changes.roll_back_to(transaction)
