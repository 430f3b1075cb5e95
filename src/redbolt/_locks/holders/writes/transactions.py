"""A database transaction of any framework, and the listeners that wait for its end."""

from __future__ import annotations

import logging
import os
import sys
import weakref
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any, Final, Protocol

from redbolt._base.background import ForegroundThread

__all__ = ["EndListener", "Transaction", "call_at_end", "is_aborted"]

_log = logging.getLogger("redbolt")

_ATTRIBUTE: Final = "_redbolt_transaction"
_PQTRANS_INERROR: Final = 3  # libpq's status of a transaction in which a statement has failed


class EndListener(Protocol):
    """A callback for the end of a transaction. Its errors are logged, since the outcome stands."""

    def __call__(self, is_committed: bool, /) -> object: ...


class Transaction:
    """The transaction of a connection or a session, which is its *owner*.

    It exists from the first write that a function makes in it. Only the owner refers to it strongly, so the
    collection of the owner ends it.

    Attributes:
        is_doomed: whether it was rolled back, although the caller's block for it is still open.
    """

    def __init__(self, owner: object) -> None:
        self.owner = weakref.ref(owner)
        self.is_open = True
        self.is_doomed = False
        self.was_committed = False
        self._waiting: list[tuple[Container[object], _Outcome]] = []
        self._pid = os.getpid()

    def savepoints(self, owner: Any) -> Container[object]:
        """Return the savepoints whose rollback would undo what has been written so far."""
        raise NotImplementedError

    def has_writes(self, owner: Any) -> bool:
        """Return whether anything is left to commit."""
        return True

    def is_used_by(self, argument: object) -> bool:
        """Return whether an argument of a function is a session or a connection that writes in it."""
        return argument is self.owner()

    @classmethod
    def of(cls, owner: object) -> Transaction:
        """Return the owner's open transaction, which is created if necessary."""
        transaction = cls.find(owner)
        if transaction is None or not transaction.is_open:
            transaction = vars(owner)[_ATTRIBUTE] = cls(owner)
        return transaction

    @staticmethod
    def find(owner: object) -> Transaction | None:
        """Return the owner's transaction, if a function has written in it."""
        return getattr(owner, _ATTRIBUTE, None)

    def end(self, is_committed: bool) -> None:
        """Note a commit or a rollback."""
        if (owner := self.owner()) is not None:
            vars(owner).pop(_ATTRIBUTE, None)
        _notify(self._close(is_committed), is_committed)

    def doom(self) -> None:
        """Note a rollback of which a running function may know nothing. That function is void too."""
        self.is_doomed = True
        _notify(self._close(False), False)

    def roll_back_to(self, savepoint: object) -> None:
        """Note that all writes since a savepoint are undone."""
        _notify([outcome for savepoints, outcome in self._waiting if savepoint in savepoints], False)

    def _close(self, is_committed: bool) -> list[_Outcome]:
        """Return the outcomes that wait for this end."""
        self.was_committed = is_committed
        self.is_open = False
        outcomes = [outcome for _, outcome in self._waiting]
        self._waiting.clear()
        # What a forked child does with its copy says nothing about the parent's transaction.
        return outcomes if self._pid == os.getpid() else []

    # `is_finalizing` is a parameter, since the module's globals may be gone at exit.
    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # A collection can interrupt any code, even an engine's, so a listener must not send from here.
        if not is_finalizing() and (outcomes := self._close(False)):
            ForegroundThread(partial(_notify, outcomes, False), "redbolt-outcome").start()


def call_at_end(transactions: list[Transaction], listener: EndListener) -> None:
    """Tell ``listener`` once whether all these transactions have committed what they hold now."""
    outcome = _Outcome(listener, len(transactions))
    for each in transactions:
        if each.is_open and (owner := each.owner()) is not None:
            each._waiting.append((each.savepoints(owner), outcome))
        else:
            outcome.note_end(each.was_committed)


def is_aborted(driver_connection: object) -> bool:
    """Return whether PostgreSQL will answer a COMMIT with a rollback. psycopg raises no error for that."""
    info = getattr(driver_connection, "info", None)
    return getattr(info, "transaction_status", None) == _PQTRANS_INERROR


class _Outcome:
    """Combines the ends of the transactions in which one function has written."""

    def __init__(self, listener: EndListener, transaction_count: int) -> None:
        self._listener: EndListener | None = listener
        self._missing_commits = transaction_count

    def note_end(self, is_committed: bool) -> None:
        self._missing_commits -= 1
        listener = self._listener
        if listener is None or (is_committed and self._missing_commits > 0):
            return
        self._listener = None
        try:
            listener(is_committed)
        except Exception as error:
            _log.warning("the end of a database transaction was not recorded: %s", error)


def _notify(outcomes: Iterable[_Outcome], is_committed: bool) -> None:
    for outcome in outcomes:
        outcome.note_end(is_committed)
