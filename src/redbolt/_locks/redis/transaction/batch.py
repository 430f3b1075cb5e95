"""A batch of ``update`` functions that one holder commits together.

Batching is invisible to callers: each gets the same result, error and limits as if it ran alone. A batch
therefore contains only plain reads and writes, uses each key as a single data type, and stays within the size
limit of one transaction. A function that does not fit these rules runs alone.
"""

from __future__ import annotations

from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._base.interpreter import is_at_raise
from redbolt._base.interrupts import is_interrupt
from redbolt._locks.redis.transaction.call import TransactionCall
from redbolt._locks.redis.transaction.changes import UNCHANGED, Changes
from redbolt._locks.redis.transaction.commands import (
    ASSIGN,
    ASSIGN_FIELD,
    DELETE,
    GET,
    HGET,
    ITEM_COMMAND,
    ITEM_KEY,
    MAX_BYTES,
    PTTL,
    SISMEMBER,
    Data,
    Item,
)
from redbolt._locks.redis.transaction.commit import Commit
from redbolt._locks.redis.transaction.transaction import Transaction

if TYPE_CHECKING:
    from redbolt._locks.redis.transaction.update import Update

__all__ = ["NOT_PLAIN_FUNCTION_MESSAGE", "Batch", "Run"]

NOT_PLAIN_FUNCTION_MESSAGE: Final = (
    "update() takes a plain function, not a coroutine or generator function: it may run again, and in another"
    " thread. For code that awaits, use 'async with lock.transaction(...)'"
)
_DATA_TYPES: Final = {ASSIGN: GET, ASSIGN_FIELD: HGET, b"HDEL": HGET, b"SADD": SISMEMBER, b"SREM": SISMEMBER}
"""Maps each plain write to the command that reads the value back, which stands for the key's data type.

Deleting a key counts as a separate type, `DELETE`.
"""
_COMMON_USER_ERRORS: Final = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)


class Run(Transaction):
    """One execution of an ``update`` function: what it reads and writes, and its result."""

    _result: Any = None
    _error: BaseException | None = None
    _is_in_batch = False

    def __init__(self, update: Update, commit: Commit) -> None:
        Transaction.__init__(self, update.call)
        self._update = update
        self._commit = commit
        self._began_ns = now_ns() if events.observers else 0

    def _execute(self, data: Data) -> None:
        """Call the user's function with ``data`` as the values read, and store its result or exception."""
        self._data = data
        try:
            result = self._result = self._update.context.run(self._update.function, self)
            if type(result) is CoroutineType:
                result.close()
                raise TypeError(NOT_PLAIN_FUNCTION_MESSAGE)
            self._changes.check_size()
        except BaseException as error:
            # An interrupt is meant for this thread, even if the function belongs to another caller.
            if is_interrupt(error):
                raise
            self._changes = Changes()
            self._result_indexes = []
            self._error = error
        finally:
            self._data = None

    def _begin_batch(self, data: Data) -> None:
        """Run the holder's own function, which is the first in the batch."""
        self._execute(data)
        self._add_preconditions(data)
        self._is_in_batch = True

    def _raise_injected_error(self, data: Data) -> None:
        """Re-raise an asynchronous exception that hit this thread while it ran another thread's function.

        An injected timeout is an example. Such an exception is recognised because it does not come from a
        ``raise`` statement and does not recur when the function is rerun.
        """
        if (
            isinstance(self._error, _COMMON_USER_ERRORS) and self._error.args
        ):  # injected exceptions have no args
            return
        traceback = None if self._error is None else self._error.__traceback__
        while traceback is not None and traceback.tb_next is not None:
            traceback = traceback.tb_next

        if traceback is None or is_at_raise(traceback):
            return
        errors = []
        # Rerun up to twice, because an asynchronous exception may hit the first rerun as well.
        for _ in range(2):
            rerun = Run(self._update, self._commit)
            rerun._execute(data)
            errors.append(rerun._error)
            if rerun._error is None or type(rerun._error) is type(self._error):
                break

        if self._error is not None and type(errors[-1]) is not type(self._error):
            raise self._error

        if len(errors) == 2 and errors[0] is not None:
            raise errors[0]

    @property
    def fetch(self) -> NoReturn:
        raise AttributeError(
            "tx.fetch works only in 'with lock.transaction(...)': name all keys in update(function, key, ...)"
        )

    def was_written(self) -> Any:
        return self._update.run_operation(self._call, self._update.was_written)


class Batch:
    """The ``update`` calls that are committed together, starting with the lock holder's own call.

    Attributes:
        changes: the combined writes of the runs.
    """

    def __init__(self, first: Run) -> None:
        self.changes = Changes()
        self._data_types: dict[bytes, bytes] = {}  # the data type of each written key; see `_DATA_TYPES`
        # The items for which the last `view` call returned a value that this batch has written.
        self._items_from_batch: list[Item] = []
        self._extend(first._changes, _data_types_of(first._changes))

    def view(self, call: TransactionCall, stored: Data) -> Data | None:
        """Return the data that the next caller reads: ``stored`` with the batch's writes so far applied.

        Return None if only the server can compute that data, or if it may exceed the read limit.
        """
        data: Data = {}
        size = 0
        self._items_from_batch = []
        for item in call.items:
            if item[ITEM_COMMAND] is PTTL:
                if item in stored:
                    data[item] = stored[item]
                continue

            data_type = self._data_types.get(item[ITEM_KEY])
            if data_type is not None and data_type is not item[ITEM_COMMAND]:
                return None
            value = UNCHANGED if data_type is None else self.changes.effect_on(item)
            if value is UNCHANGED:
                value = stored[item]
            else:
                assert value is None or isinstance(value, bytes)  # plain writes assign or delete
                self._items_from_batch.append(item)

            data[item] = value
            size += len(item[-1]) + len(value or b"")
        return data if size <= MAX_BYTES else None

    def add(self, run: Run, data: Data) -> bool:
        """Add a function's writes to the batch. Return False if the function must be rerun alone.

        ``data`` is what the function read, as returned by the last `view` call.
        """
        changes = run._changes
        if run._result_indexes or self.changes.size + changes.size > MAX_BYTES:
            return False

        if changes.size:
            data_types = _data_types_of(changes)
            for key, data_type in data_types:
                if self._data_types.get(key, data_type) is not data_type:
                    return False
            for item in self._items_from_batch:
                run._values_read.pop(item, None)
            if run._values_read:
                run._add_preconditions(data)
            self._extend(changes, data_types)

        run._is_in_batch = True
        return True

    def _extend(self, changes: Changes, data_types: list[tuple[bytes, bytes]]) -> None:
        self.changes.extend(changes)
        for key, data_type in data_types:
            if self._data_types.setdefault(key, data_type) is not data_type:
                # The key was written as different data types, so later functions may only delete it.
                self._data_types[key] = DELETE


def _data_types_of(changes: Changes) -> list[tuple[bytes, bytes]]:
    """Return the key and its data type (see `_DATA_TYPES`) for each plain write."""
    if changes.commands:
        return [(command[1], _DATA_TYPES.get(command[0], DELETE)) for command in changes.commands]
    return [(key, DELETE if value is None else GET) for key, value in changes.writes.items()]
