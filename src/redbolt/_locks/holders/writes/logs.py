"""Notes the transactions in which each running function writes. The frameworks' hooks call `note_write`."""

from __future__ import annotations

import weakref
from asyncio import Task, current_task
from contextvars import ContextVar
from typing import Any, Final

from redbolt._base.interpreter import running_loop
from redbolt._locks.holders.writes.transactions import Transaction

__all__ = ["WriteLog", "current_logs", "note_write"]

type _Writer = Task[Any] | None  # None for code outside an event loop

current_logs: Final[ContextVar[tuple[WriteLog, ...]]] = ContextVar("redbolt_writes", default=())
"""The logs of the functions around the caller. Tasks and ``sync_to_async`` inherit them."""


class WriteLog:
    """The transactions in which one call of a function has written, each with the tasks that did."""

    is_recording = False

    def __init__(self) -> None:
        # Several threads of the function may write at once, so loops use a copy.
        self._writes: set[tuple[weakref.ref[Transaction], _Writer]] = set()

    def __contains__(self, transaction: Transaction) -> bool:
        return any(reference() is transaction for reference, _ in self._writes.copy())

    def add(self, transaction: Transaction) -> None:
        """Note a write of the calling task or thread."""
        write = weakref.ref(transaction), _running_task()
        if write not in self._writes:
            ended = [(reference, task) for reference, task in self._writes.copy() if reference() is None]
            self._writes.difference_update(ended)
            self._writes.add(write)

    def uncommitted(self) -> list[Transaction]:
        """Return the transactions that have writes of the function, and have not committed them.

        A task that the function has started, and has not waited for, does not count.
        """
        if not self._writes:
            return []
        caller = _running_task()
        writes = self._writes.copy()
        own = {reference() for reference, task in writes if task is None or task is caller or task.done()}
        return [each for each in own if each is not None and _is_uncommitted(each)]


def note_write(transaction: Transaction) -> None:
    """Tell the functions around the caller that they depend on this transaction."""
    for log in current_logs.get():
        if log.is_recording:
            log.add(transaction)


def _is_uncommitted(transaction: Transaction) -> bool:
    owner = transaction.owner()
    is_pending = transaction.is_open or transaction.is_doomed
    return is_pending and owner is not None and transaction.has_writes(owner)


def _running_task() -> _Writer:
    loop = running_loop()
    return None if loop is None else current_task(loop)
