"""What the block of a transaction can do: read and write the data that a lock guards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from redbolt._base.arguments import Seconds
from redbolt._transaction.commands import (
    ASSIGN,
    DELETE,
    MAX_BYTES,
    MAX_KEYS,
    assignments,
    check_command,
    keys_of,
)
from redbolt._transaction.keys import Guarded, Key, Value, encoded
from redbolt._transaction.section import Group, Section
from redbolt.errors import quoted
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.base import LockBase

__all__ = ["Transaction"]

_PER_WORD: Final = 12  # bytes that are sent with each word of a command
_SPARE: Final = 40_000  # as many bytes fit into a request besides the data


class Transaction(Section):
    """Reads and writes the data that a lock guards, in the ``with`` block of ``lock.transaction(...)``.

    ``tx[key]`` is the value of a string as bytes, or None if there is no such key. It can be read if the key
    was named at the start. ``tx[key] = value`` and ``del tx[key]`` are carried out at the end of the block,
    together with the release of the lock: all of them, or none if the lock was lost. If the block raises an
    exception, nothing is written.

    Attributes:
        results: after the block, the replies to the commands of `run`, in order: bytes, an int, None, or a
            list.
    """

    lease: Lease | None = None
    _group: Group
    _data: dict[bytes, bytes | None]
    _size = 0  # bytes to write

    def __init__(
        self,
        lock: LockBase,
        keys: tuple[Key | Iterable[Key], ...],
        blocking: bool | None,
        timeout: Seconds | None,
    ) -> None:
        self.decision = {}
        self._lock = lock  # the block needs it to the end
        self._backend = backend = lock._backend
        guarded = backend.guarded or Guarded.of(backend)
        self._group = guarded.group
        self._names = guarded.names
        try:
            plan = guarded.plans.get(keys) or guarded.plan(keys)
        except TypeError:  # a list, which cannot be looked up
            plan = guarded.plan(keys)
        self._plan = plan
        self.read = plan.read
        self._options = None
        if blocking is not None or timeout is not None:
            self._options = lock._acquire_options(None, blocking, timeout, None, {})

    def __repr__(self) -> str:
        keys = ", ".join([quoted(key) for key in self._plan.keys])
        return f"<{type(self).__name__} of {keys or 'no keys'} on lock {quoted(self._backend.key)}>"

    # ---- data ----

    def _key(self, key: Key) -> bytes:
        return self._names.get(key) or self._backend.guarded.name(key)  # type: ignore[union-attr]

    def _check_running(self) -> None:
        if self.lease is None:
            raise RuntimeError("data can be read and written only inside the 'with' block of the transaction")

    def __getitem__(self, key: Key) -> bytes | None:
        self._check_running()
        name = self._key(key)
        if name in self.writes:
            return self.writes[name]
        if name not in self.read:
            raise KeyError(
                f"{quoted(name)} was not named at the start: lock.transaction({quoted(name)}, ...)"
            )
        return self._data[name]

    def __setitem__(self, key: Key, value: Value) -> None:
        self._write(self._key(key), encoded(value))

    def __delitem__(self, key: Key) -> None:
        self._write(self._key(key), None)

    def _write(self, key: bytes, value: bytes | None) -> None:
        self._check_running()
        if not self.writes:
            self.writes = {}
        elif value is not None and self.writes.get(key, b"") is None and not self.commands:
            self.commands = assignments(self.writes)  # the delete counts, too: it ends the time to live
        self.writes[key] = value
        self._size += len(key) + len(value or b"")
        if self.commands:
            self.commands.append((DELETE, key) if value is None else (ASSIGN, key, value))

    def run(self, command: str | bytes, *arguments: Value) -> None:
        """Run any command on data at the end of the block: ``tx.run("HINCRBY", "order:17", "paid", 1)``.

        Commands and assignments are carried out in their order. The replies are in `results` after the block.

        Raises:
            ValueError, TypeError: the command cannot be part of a transaction.
        """
        self._check_running()
        words = (*encoded(command).split(), *[encoded(argument) for argument in arguments])
        check_command(words)
        for key in keys_of(words):
            self._key(key)
        if not self.commands:
            self.commands = assignments(self.writes)
        self.commands.append(words)
        self._size += sum(map(len, words))

    def _check_size(self) -> None:
        """Raise ValueError if there is too much to write."""
        size = self._size
        if self.commands:
            words = [word for command in self.commands for word in (*command, *keys_of(command))]
            size = max(size, sum(map(len, words)) + _PER_WORD * len(words) - _SPARE)
        elif size > MAX_BYTES:  # a value that was assigned again counts once
            size = sum([len(key) + len(value or b"") for key, value in self.writes.items()])
            self._size = size
        if size > MAX_BYTES or len(self.writes) > MAX_KEYS:
            raise ValueError(
                f"a transaction writes at most {MAX_KEYS:,} keys and {MAX_BYTES:,} bytes, not"
                f" {len(self.writes):,} and {size:,}: nothing was written"
            )
