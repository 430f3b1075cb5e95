"""Reports the changes that SQLAlchemy's sessions have yet to flush, and the ends of their transactions.

Methods are wrapped, since no event of a session fires when an object is changed or marked as deleted, and
none follows a flush that fails. Adding a listener would also fail each session that is calling that event's
listeners just then, with "deque mutated during iteration".
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container
from importlib import import_module
from typing import Any, override

from redbolt._locks.holders.writes.logs import current_logs, note_write
from redbolt._locks.holders.writes.patches import Patches
from redbolt._locks.holders.writes.sqlalchemy_hooks import (
    aborted_transactions,
    joined_transactions,
    sync_counterpart,
)
from redbolt._locks.holders.writes.transactions import Transaction

__all__ = ["patches"]


def patches() -> Patches:
    """Return the hooks for SQLAlchemy's ORM."""
    orm = import_module("sqlalchemy.orm")

    hooks = Patches()
    hooks.wrap(orm.SessionTransaction, "_connection_for_bind", _connect)
    hooks.wrap(orm.SessionTransaction, "commit", _commit)
    hooks.wrap(orm.SessionTransaction, "close", _close)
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
        # `new`, `deleted` and `dirty` copy their objects, so a batch of calls would take quadratic time.
        if owner._new or owner._deleted:
            return True
        changed = (state.obj() for state in owner.identity_map._dirty_states())
        return any(each is not None and owner.is_modified(each) for each in changed)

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
    if session is None or _joins_a_transaction(session):
        return
    root = session.get_transaction()
    if root is None or not _has_committed(root):
        note_write(_Changes.of(session))
        return

    # The change of an `after_commit` listener is too late for that commit.
    _note_end(root)
    changes = _Changes.of(session)
    changes.doom()
    note_write(changes)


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


def _connect(connect: Callable[..., Any], transaction: Any, bind: Any, *args: Any, **kwargs: Any) -> Any:
    is_new = bind not in transaction._connections
    connection = connect(transaction, bind, *args, **kwargs)
    if is_new and transaction.parent is None:
        _note_joins(transaction)
    return connection


def _commit(commit: Callable[..., None], transaction: Any, *args: Any, **kwargs: Any) -> None:
    try:
        commit(transaction, *args, **kwargs)
    except BaseException:
        if _has_committed(transaction):  # an `after_commit` listener has raised, so no close follows
            _note_end(transaction)
        raise


def _close(close: Callable[..., None], transaction: Any, *args: Any, **kwargs: Any) -> None:
    try:
        _note_end(transaction)  # a listener of the close may begin the next transaction
    finally:
        close(transaction, *args, **kwargs)


def _note_end(transaction: Any) -> None:
    changes = Transaction.find(transaction.session)
    if changes is None or transaction._transaction_is_closed():
        return
    if transaction.parent is None:
        changes.end(_has_committed(transaction) and not _was_aborted(transaction))
    elif transaction.nested and not _has_committed(transaction):
        changes.roll_back_to(transaction)


def _has_committed(transaction: Any) -> bool:
    return bool(transaction._state.name == "COMMITTED")


def _was_aborted(root: Any) -> bool:
    """Return whether the database has answered one of the session's COMMITs with a rollback."""
    return any(transaction in aborted_transactions for _, transaction, *_ in root._connections.values())
