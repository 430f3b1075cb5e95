"""Finds writes made after a lock is lost, by rerunning code and revoking its locks at each line in turn."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import redis
import redis.asyncio

from redbolt._base.clock import now_ns
from redbolt._base.interpreter import get_frame
from redbolt._locks.holders.callers import lease_of
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.protocol.quorum import GRANTED, REFUSED
from redbolt.errors import LockError
from redbolt.monitoring import Event, observe

__all__ = ["LockLosses", "SourceLine"]

_MAX_LINES: Final = 1000  # maximum number of distinct lines that may run under a lock
_LIBRARY_PATHS: Final = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
# These packages are listed explicitly, because `pip --target` installs them outside site-packages.
_PACKAGE_PATHS: Final = (str(Path(__file__).parents[1]) + os.sep, redis.__path__[0] + os.sep)

_WRITE_COMMANDS: Final = frozenset(
    [
        "APPEND",
        "BITFIELD",
        "BITOP",
        "BLMOVE",
        "BLMPOP",
        "BLPOP",
        "BRPOP",
        "BRPOPLPUSH",
        "BZMPOP",
        "BZPOPMAX",
        "BZPOPMIN",
        "COPY",
        "DECR",
        "DECRBY",
        "DEL",
        "DELEX",
        "DELIFEQ",
        "EVAL",
        "EVALSHA",
        "EXPIRE",
        "EXPIREAT",
        "FCALL",
        "FLUSHALL",
        "FLUSHDB",
        "GEOADD",
        "GEORADIUS",
        "GEORADIUSBYMEMBER",
        "GEOSEARCHSTORE",
        "GETDEL",
        "GETEX",
        "GETSET",
        "HDEL",
        "HEXPIRE",
        "HEXPIREAT",
        "HGETDEL",
        "HGETEX",
        "HINCRBY",
        "HINCRBYFLOAT",
        "HMSET",
        "HPERSIST",
        "HPEXPIRE",
        "HPEXPIREAT",
        "HSET",
        "HSETEX",
        "HSETNX",
        "INCR",
        "INCRBY",
        "INCRBYFLOAT",
        "JSON.ARRAPPEND",
        "JSON.ARRINSERT",
        "JSON.ARRPOP",
        "JSON.ARRTRIM",
        "JSON.CLEAR",
        "JSON.DEL",
        "JSON.FORGET",
        "JSON.MERGE",
        "JSON.MSET",
        "JSON.NUMINCRBY",
        "JSON.NUMMULTBY",
        "JSON.SET",
        "JSON.STRAPPEND",
        "JSON.TOGGLE",
        "LINSERT",
        "LMOVE",
        "LMPOP",
        "LPOP",
        "LPUSH",
        "LPUSHX",
        "LREM",
        "LSET",
        "LTRIM",
        "MIGRATE",
        "MOVE",
        "MSET",
        "MSETEX",
        "MSETNX",
        "PERSIST",
        "PEXPIRE",
        "PEXPIREAT",
        "PFADD",
        "PFMERGE",
        "PSETEX",
        "PUBLISH",
        "RENAME",
        "RENAMENX",
        "RESTORE",
        "RPOP",
        "RPOPLPUSH",
        "RPUSH",
        "RPUSHX",
        "SADD",
        "SDIFFSTORE",
        "SET",
        "SETBIT",
        "SETEX",
        "SETNX",
        "SETRANGE",
        "SINTERSTORE",
        "SMOVE",
        "SORT",
        "SPOP",
        "SPUBLISH",
        "SREM",
        "SUNIONSTORE",
        "SWAPDB",
        "UNLINK",
        "XACK",
        "XADD",
        "XAUTOCLAIM",
        "XCLAIM",
        "XDEL",
        "XGROUP",
        "XREADGROUP",
        "XSETID",
        "XTRIM",
        "ZADD",
        "ZDIFFSTORE",
        "ZINCRBY",
        "ZINTERSTORE",
        "ZMPOP",
        "ZPOPMAX",
        "ZPOPMIN",
        "ZRANGESTORE",
        "ZREM",
        "ZREMRANGEBYLEX",
        "ZREMRANGEBYRANK",
        "ZREMRANGEBYSCORE",
        "ZUNIONSTORE",
    ]
)
"""The Redis and Valkey write commands."""

type Trace = Callable[[FrameType, str, Any], Any]


class SourceLine(NamedTuple):
    """A line of code."""

    file: str
    line: int

    def __str__(self) -> str:
        return f"{os.path.basename(self.file)}:{self.line}"


def _is_user_code(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    is_installed = "/site-packages/" in file or "/dist-packages/" in file
    return not (is_installed or file.startswith(("<", *_PACKAGE_PATHS, *_LIBRARY_PATHS)))


def _user_line(frame: FrameType | None) -> SourceLine:
    """Return the innermost line on the stack that is user code rather than library code."""
    while frame is not None and frame.f_back is not None and not _is_user_code(frame):
        frame = frame.f_back
    return SourceLine("?", 0) if frame is None else SourceLine(frame.f_code.co_filename, frame.f_lineno or 0)


class _Run:
    """One run of the code under test. The locks are revoked when it first reaches the line ``target_line``.

    Attributes:
        source_lines: the lines that have run under a lock, in execution order.
        unprotected_writes: the writes made after the loss, each as its source line and its command or
            function.
        lost: whether the run has reached the line at which the locks are revoked.
        failure: the error that prevented revoking a lock. The run is then inconclusive.
    """

    def __init__(self, target_line: SourceLine | None) -> None:
        self._target_line = target_line
        self._held: dict[int, tuple[Any, Lease]] = {}
        self.lost = False
        self.failure: Exception | None = None
        self.source_lines: dict[SourceLine, None] = {}
        self.unprotected_writes: list[tuple[SourceLine, str]] = []

    def note(self, event: Event) -> None:
        """Update the set of held locks from a lock event."""
        if not isinstance(event.lock, LockBase):  # `_revoke` can end only the leases of redbolt's Redis locks
            return
        # Fall back to the wait queue's lease: `asyncio.shield` runs the acquire in a
        # separate task, so the current task may not be the holder.
        lease = lease_of(event.lock, event.lock._current_caller()) or event.lock._wait_queue.lease
        if event.what == "acquired" and lease is not None:
            self._held[id(event.lock)] = event.lock, lease
        elif event.what in ("released", "lost"):
            self._held.pop(id(event.lock), None)

    def trace(self, frame: FrameType, event: str, value: Any) -> Trace | None:
        """Record each line that runs under a lock, and revoke the locks at the target line.

        This is the `sys.settrace` callback.
        """
        if not _is_user_code(frame):
            return None
        if event == "line" and self._held and not self.lost:
            source_line = SourceLine(frame.f_code.co_filename, frame.f_lineno or 0)
            self.source_lines[source_line] = None
            if source_line == self._target_line:
                self._lose_locks()
        return self.trace

    def _lose_locks(self) -> None:
        self.lost = True
        try:
            for lock, lease in list(self._held.values()):
                _revoke(lock, lease)
        except Exception as error:  # do not raise here: the code under test might catch the error
            self.failure = error

    def note_command(self, arguments: Sequence[Any]) -> None:
        """Record a command sent through redis-py, if it is a write."""
        if str(arguments[0]).split()[0].upper() in _WRITE_COMMANDS:
            self.note_write(" ".join(str(argument) for argument in arguments[:2]))

    def note_write(self, description: str, arguments: Sequence[Any] = ()) -> None:
        """Record a write if it happens under a revoked lock. ``arguments`` is ignored."""
        if self.lost and self._held:
            self.unprotected_writes.append((_user_line(get_frame(1)), description))


def _revoke(lock: Any, lease: Lease) -> None:
    """End a lease as if the process had been paused until the lease expired."""
    command, arguments = lock._lock_layout.release(lease)
    engine = lock._lock_engine
    options = lock._lock_profile.options
    votes = engine.votes()
    engine.request(votes, command, lock._server_key, arguments, options.quorum, options.node_timeout_ns)
    if votes.verdict not in (GRANTED, REFUSED):  # REFUSED means that the key was already gone
        raise LockError(
            "cannot simulate a lost lock: a server did not reply, so the lock could not be taken away"
        )
    lease._shorten(now_ns())


class LockLosses:
    """The callable that the `redbolt.pytest_plugin.lock_losses` fixture returns."""

    def __call__(self, call: Callable[[], Any], writes: Iterable[tuple[Any, str]] = ()) -> None:
        """Run the code once for each line that it runs under a lock, and revoke the lock at that line.

        Args:
            call: the code under test, including its setup. It may return an awaitable.
            writes: additional functions that count as writes, as (owner, name) pairs such as
                ``(Order, "save")``. Writes through redis-py are detected automatically.

        Raises:
            AssertionError: the code wrote after losing a lock (the message lists the lines), or it behaves
                differently between runs.
            LockError: a lock could not be revoked, because its servers did not answer.
        """
        targets = tuple(writes)
        first = self._run(call, None, targets)
        if not first.source_lines:
            raise AssertionError(
                "no line of code ran while a lock was held: the code under test must acquire a redbolt lock"
            )
        if len(first.source_lines) > _MAX_LINES:
            raise AssertionError(
                f"more than {_MAX_LINES} lines have run under a lock: test less code at once"
            )
        lines = []
        for source_line in first.source_lines:
            run = self._run(call, source_line, targets)
            if not run.lost:
                raise AssertionError(
                    f"{source_line} has run under a lock only the first time: include the setup in the code,"
                    " so that every run behaves the same"
                )
            for write_line, description in run.unprotected_writes[:1]:
                lines.append(f"  lost at {source_line}: {write_line} wrote without the lock ({description})")
        if lines:
            raise AssertionError(
                "\n".join(["the code writes without its lock:", *lines])
                + "\nTo prevent these writes, use lock.transaction(...), or fencing with fence=True."
            )

    def _run(
        self, call: Callable[[], Any], target_line: SourceLine | None, writes: tuple[tuple[Any, str], ...]
    ) -> _Run:
        run = _Run(target_line)
        previous_trace = sys.gettrace()
        with ExitStack() as stack:
            stack.callback(observe(run.note))
            for kind in (redis.connection.AbstractConnection, redis.asyncio.connection.AbstractConnection):
                stack.enter_context(
                    patch.object(kind, "send_command", _with_pre_hook(kind.send_command, run.note_command))
                )
                stack.enter_context(
                    patch.object(kind, "pack_commands", _wrap_pack_commands(run, kind.pack_commands))
                )
            for owner, name in writes:
                wrapper = _with_pre_hook(getattr(owner, name), partial(run.note_write, name))
                stack.enter_context(patch.object(owner, name, wrapper))
            stack.callback(threading.settrace, previous_trace)
            stack.callback(sys.settrace, previous_trace)
            threading.settrace(run.trace)
            sys.settrace(run.trace)
            try:
                result = call()
                if inspect.isawaitable(result):
                    asyncio.run(_await_result(result))
            except LockError:
                if target_line is None:
                    raise
            finally:
                if run.failure is not None:
                    raise run.failure
        return run


async def _await_result(result: Any) -> Any:
    return await result


def _wrap_pack_commands(run: _Run, pack: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``pack_commands`` of a redis-py connection, to record the commands that pipelines send."""

    def call(connection: Any, commands: Iterable[Any]) -> Any:
        commands = list(commands)
        for arguments in commands:
            run.note_command(arguments)
        return pack(connection, commands)

    return call


def _with_pre_hook(function: Callable[..., Any], note: Callable[[Sequence[Any]], None]) -> Callable[..., Any]:
    """Wrap a function so that ``note`` is called first, with all positional arguments except the first."""

    def call(*arguments: Any, **options: Any) -> Any:
        note(arguments[1:])
        return function(*arguments, **options)

    return call
