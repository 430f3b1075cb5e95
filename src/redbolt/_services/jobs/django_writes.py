"""Tells whether a function's work depends on the caller's Django transaction, and how that one ends."""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol, Self

from redbolt._base.log import warn_once
from redbolt._locks.holders.open_transaction import held_until_commit

__all__ = ["DjangoWrites", "EndListener", "depend_on", "waiting_listeners", "without_transaction_warning"]

_log = logging.getLogger("redbolt")

# Any other statement counts as a write. A wrong "write" only withholds a result; a wrong "read" replays one.
_READ: Final = re.compile(
    r"""
    (?: [\s(] | /\*.*?\*/ | --[^\n]* )*+   # white space, parentheses and comments
    (?: SELECT | VALUES | SHOW | EXPLAIN | SET | SAVEPOINT | RELEASE | ROLLBACK
      | WITH (?! .* \b (?:INSERT|UPDATE|DELETE|MERGE) \b )
    ) \b
    [^;]*+ [\s;]*+                         # no second statement
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)


class EndListener(Protocol):
    """A callback for the end of a transaction. Its errors are logged, since the outcome stands."""

    def __call__(self, is_committed: bool, /) -> object: ...


class DjangoWrites:
    """A ``with`` block that notes its writes and ``on_commit`` callbacks in the transactions around it."""

    def __init__(self) -> None:
        self._written_connections: set[Any] = set()
        self._callback_counts: dict[Any, int] = {}

    @property
    def has_written(self) -> bool:
        return bool(self._written_connections)

    def __enter__(self) -> Self:
        for connection in _connections_in_transaction():
            self._callback_counts[connection] = len(connection.run_on_commit)
            # Django's `execute_wrapper` removes the last wrapper at its end, so this one must not be last.
            connection.execute_wrappers.insert(0, self)
        return self

    def __exit__(self, *_: object) -> None:
        for connection, count in self._callback_counts.items():
            connection.execute_wrappers.remove(self)
            if len(connection.run_on_commit) > count:
                self._written_connections.add(connection)

    def __call__(
        self, execute: Callable[..., Any], sql: object, params: Any, many: bool, context: Any
    ) -> Any:
        """Run a statement, as one of Django's execute wrappers."""
        if not (isinstance(sql, str) and _READ.fullmatch(sql)):
            self._written_connections.add(context["connection"])
        return execute(sql, params, many, context)

    def call_at_end(self, listener: EndListener) -> None:
        """Tell ``listener`` once whether all that the block wrote was committed."""
        outcome = _Outcome(listener, len(self._written_connections))
        for connection in self._written_connections:
            if connection.closed_in_transaction:
                outcome.note_rollback()
                return
            connection.on_commit(_CommitCallback(outcome))
            # Run first: Django drops the remaining callbacks if one fails.
            callbacks = connection.run_on_commit
            callbacks.insert(0, callbacks.pop())

    def warn_if_committed(self) -> None:
        """Note that the lock was released after a failure. That is harmless if the writes roll back."""
        if self.has_written:
            self.call_at_end(_warn_of_early_release)


def waiting_listeners() -> Iterator[EndListener]:
    """Yield the listeners that wait for the end of one of this thread's transactions."""
    for connection in _connections_in_transaction():
        yield from _listeners_of(connection)


def depend_on(listener: EndListener) -> None:
    """Let each `DjangoWrites` block around the call share the writes for which ``listener`` waits."""
    for connection in _connections_in_transaction():
        if listener in _listeners_of(connection):
            for wrapper in connection.execute_wrappers:
                if isinstance(wrapper, DjangoWrites):
                    wrapper._written_connections.add(connection)


def _listeners_of(connection: Any) -> Iterator[EndListener]:
    for _, callback, _ in connection.run_on_commit:
        if type(callback) is _CommitCallback and callback.outcome.is_open:
            yield callback.outcome.listener


class _Outcome:
    """Combines the ends of the transactions, one for each database, in which a block has written."""

    def __init__(self, listener: EndListener, transaction_count: int) -> None:
        self.listener = listener
        self.is_open = True
        self._missing_commits = transaction_count

    def note_commit(self) -> None:
        self._missing_commits -= 1
        if not self._missing_commits:
            self._end(True)

    def note_rollback(self) -> None:
        self._end(False)

    def _end(self, is_committed: bool) -> None:
        if not self.is_open:
            return
        self.is_open = False
        try:
            self.listener(is_committed)
        except Exception as error:
            _log.warning("the end of a Django transaction was not recorded: %s", error)


class _CommitCallback:
    """An ``on_commit`` callback that also reports a rollback.

    Django has no signal for a rollback, of a transaction or of a savepoint. But it then drops the callbacks
    without calling them, and holds their only reference.
    """

    def __init__(self, outcome: _Outcome) -> None:
        self.outcome = outcome
        self._was_called = False
        self._pid = os.getpid()

    def __call__(self) -> None:
        self._was_called = True
        self.outcome.note_commit()

    # `is_finalizing` is a parameter, since the module's globals may be gone at exit.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._was_called or is_finalizing():
            return
        # A forked child that drops its copy says nothing about the parent's transaction.
        if self._pid == os.getpid():
            self.outcome.note_rollback()


def without_transaction_warning() -> AbstractContextManager[object]:
    """Return a block in which an acquire does not warn of a transaction that `DjangoWrites` can follow.

    It cannot follow an ``atomic`` that does not commit, because autocommit is off.
    """
    is_manual = any(each.atomic_blocks and not each.commit_on_exit for each in _connections())
    return held_until_commit.set(None if is_manual else bool)


def _warn_of_early_release(is_committed: bool) -> None:
    if is_committed:
        warn_once(
            "a function under @redbolt.once or @redbolt.idempotent has failed after writing in its caller's"
            " Django transaction, which has now committed. Its lock was released before that, so another run"
            " may have read old data: open the transaction inside the function, not around the call"
        )


def _connections() -> list[Any]:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    conf = sys.modules.get("django.conf")
    if connections is None or conf is None or not conf.settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def _connections_in_transaction() -> Iterator[Any]:
    """Yield this thread's connections whose outermost ``atomic`` will commit. A TestCase's never does."""
    for connection in _connections():
        blocks = connection.atomic_blocks
        if blocks and connection.commit_on_exit and not blocks[0]._from_testcase:
            yield connection
