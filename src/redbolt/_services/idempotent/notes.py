"""The note that an idempotent function is running, which outlasts a process that dies in the function.

The note is ``running:KEEP:TOKEN``, with ``keep`` in milliseconds and the lock's token. It is in the key
that later gives the record's age, so the commit of a record replaces it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from redbolt._base import process
from redbolt._base.arguments import milliseconds
from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token, read_label
from redbolt._locks.redis.operations.leases import label_of
from redbolt._locks.redis.transaction.commands import GET
from redbolt._redis.engine.drivers import Operation, Sender, Sleep
from redbolt._redis.protocol.command_definition import Command, source_of
from redbolt._redis.protocol.commands import DROP_NOTE, NOTE_RUN, STORE_LATE
from redbolt._services.idempotent.ages import keep_key
from redbolt._services.idempotent.records import record_key, without_result
from redbolt._services.scripts.calls import ScriptCall, run_script
from redbolt.errors import OutcomeUnknown, quoted

if TYPE_CHECKING:
    from redbolt._locks.holders.callers import Caller
    from redbolt._locks.redis.base.asyncio import AsyncLock
    from redbolt._locks.redis.base.sync import SyncLock
    from redbolt._locks.redis.transaction.block import BlockTransaction

__all__ = ["Note", "NotedRun", "Recheck", "parse_note"]

_NOTE: Final = re.compile(rb"running:(\d+):(.*)", re.DOTALL)
_NOTE_SCRIPT: Final = source_of("note_run")
_RECHECK_NS: Final = 1_000_000_000
_RECHECK_INTERVAL_NS: Final = 100_000_000
_UNFINISHED_START: Final = "is unknown, because the run"
_UNFINISHED_REASON: Final = _UNFINISHED_START + (
    "{by} has not finished: its process was killed, or it met a time limit or lost"
    " its lock. Check what it has done, as at your payment provider; `redbolt who` shows the run"
)


class NotedRun(NamedTuple):
    """What a note says."""

    keep_ms: int
    token: bytes

    @property
    def origin(self) -> str | None:
        """The process and the line of code that the token names, if it has a label."""
        label = read_label(self.token)
        return None if label is None else f"process {label.pid} on {label.host} ({label.place})"


def parse_note(value: bytes | None) -> NotedRun | None:
    """Return the run that the value of a `keep_key` names, or None if it is no note."""
    match = _NOTE.fullmatch(value or b"")
    return NotedRun(int(match[1]), match[2]) if match else None


class Note:
    """The note of one call.

    Attributes:
        key: its key.
    """

    def __init__(self, lock: SyncLock | AsyncLock, caller: Caller, keep: float) -> None:
        self.key = keep_key(lock._server_key)
        self._lock = lock
        self._record_key = record_key(lock._server_key)
        self._keep_ms = b"%d" % milliseconds(keep, "keep")
        self._token = new_token(label_of(lock, caller))
        self._generation = process.generation

    def send_with_acquire(self, tx: BlockTransaction[bytes]) -> None:
        """Have the first attempt to acquire the lock write the note too. ``tx`` must read `key`."""
        keys = self._lock._server_key, self._record_key, self.key
        command = b"EVAL", _NOTE_SCRIPT, b"3", *keys, self._token, self._keep_ms
        tx._call.run_with_acquire(self._token, command, undo=self.drop)

    def check(self, tx: BlockTransaction[bytes], engine: Sender) -> Operation[bytes | None]:
        """Make sure that the server has this note. If it has another run's, return a record that says so.

        Raises:
            LockError: the note may be missing, so the function must not run.
        """
        # Unlike `tx[key]`, this lets the commit succeed if the note expires during the run.
        noted = parse_note(tx._require_open()[GET, self.key])
        token = tx._locks.lease.value
        if noted is not None and noted.token == token:
            return None
        if noted is not None:
            if noted.token == self._token:  # its grant came too late to be used
                self.drop(engine)
            return _unfinished_record(noted.origin)

        # A later attempt has got the lock, a proxy has reordered the commands, or the slot is moving.
        self._token = token
        name = self._lock._server_key
        errors = self._lock._lock_errors
        try:
            reply = yield from self._send(engine, NOTE_RUN, name, self._keep_ms, self._record_key, self.key)
        except OutcomeUnknown as error:
            message = f"cannot run {quoted(name)}: the server did not confirm that the run begins"
            raise errors.NodesUnavailable(message, name) from error
        if reply == "LOST":
            raise errors.LockLost(f"lock {quoted(name)} was lost before its function could run", name)
        return None if reply == "OK" else _unfinished_record(None)

    def replace_with(self, record: bytes, engine: Sender) -> Operation[bool]:
        """Store the record without the lock, if the note is still there. Return whether it is stored."""
        reply = yield from self._send(engine, STORE_LATE, self._record_key, record, self._keep_ms, self.key)
        return reply == "OK"

    def drop(self, engine: Sender) -> None:
        """Delete the note if it was written, or is yet to be. The engine retries that in the background."""
        if self._generation == process.generation:
            engine.undo(self.key, self._token, -1, DROP_NOTE)

    def _send(self, engine: Sender, command: Command, key: bytes, *arguments: bytes) -> Operation[str]:
        call = ScriptCall(command, key, (self._token, *arguments), is_write=True)
        return run_script(engine, self._lock._lock_spec, self._lock._server_key, call)


class Recheck:
    """Lets a call look again for a second before it reports an unfinished run.

    If an attempt is undone, after a lost reply or a cancellation, its note outlasts the lock for a moment.
    """

    def __init__(self) -> None:
        self._until_ns = 0

    def wait_if_unfinished(self, record: bytes | None) -> Operation[bytes | None]:
        """Return the record, or None after a pause if the call should begin again."""
        if record is None or not record.startswith(without_result(b"", _UNFINISHED_START)):
            return record
        now = now_ns()
        self._until_ns = self._until_ns or now + _RECHECK_NS
        if now >= self._until_ns:
            return record
        yield Sleep(now + _RECHECK_INTERVAL_NS)
        return None


def _unfinished_record(origin: str | None) -> bytes:
    return without_result(b"", _UNFINISHED_REASON.format(by=f" by {origin}" if origin else ""))
