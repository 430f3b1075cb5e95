"""Replaces the sending and the pause of the locks of redis-py and valkey-py, in place."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any, Final

from redbolt._base.log import warn_once
from redbolt._engine import EngineChoice, choice
from redbolt.compat.redis_py._library import REDIS, Library, installed_libraries, own_lock
from redbolt.compat.redis_py._maintenance import watched_methods
from redbolt.compat.redis_py._methods import Replacements
from redbolt.compat.redis_py._pause import ASYNCIO, TIME, WaitingAcquire
from redbolt.compat.redis_py._pools import STATEFUL, note_command
from redbolt.compat.redis_py._versions import why_unknown

__all__ = ["install"]

_USUAL: Final = "GET", "SET", "EVALSHA", "_"  # the last stands for a reply in a transaction

_changing: Final = threading.RLock()
_installations: Final[list[_Installation]] = []  # at most one


def install(*, wake: bool | None = None) -> Callable[[], None]:
    """Make the locks of redis-py and valkey-py faster, and let their waiters wake when the key is released.

    The libraries' lock classes stay, for threads and for asyncio, with their results and errors. An engine of
    redbolt sends their commands, and ``sleep`` becomes the longest pause between two attempts. Wherever a
    connection of redbolt could differ from the client's, the client sends as before; `redbolt.engine` tells
    which one does for a lock. Call it when the program starts. A second call can only turn waking off.

    If a lock protects data in a database, commit before the release, or pass ``wake=False``: a woken waiter
    reads before a late commit nearly every time. Polling makes that race rare, as in redis-py, but does not
    remove it. A waiter inside a Django transaction always polls, and logs one warning.

    In the following cases the client sends, and its waiters poll. The logger ``redbolt`` records each reason
    once, at ``INFO``.

    - It is a pipeline, a mock, a stub or fakeredis, so the program expects no command to reach a server.
    - A test or a subclass has replaced a method that a lock uses, such as ``execute_command`` or ``set``, or
      a wrapper does more than forward these methods. redbolt would bypass that code. The wrappers of tracers,
      such as OpenTelemetry, Sentry and Datadog, do not count.
    - It changes keys, or encodes commands or reads replies in its own way.
    - It has a single connection, or has sent ``SELECT``, ``AUTH``, ``HELLO`` or ``RESET`` since this call.
      redbolt might use another database or user.
    - The lock's name or token is not a str or bytes of 1 to 15,999 characters.
    - It has sent ``WAIT`` or ``WAITAOF``, which would not count redbolt's writes. If redbolt has sent a lock
      before the first such call, one warning says so.
    - Its user lacks a right that redbolt needs, or redbolt's connection has just failed.
    - Its server has agreed to announce maintenance to it, as Redis Cloud does. Its waiters are still woken.
      redbolt learns of this only when the client connects after this call. So if the client is used only for
      locks, call ``client.ping()`` first.
    - The library has a major version, a lock method or a script that redbolt does not know. It is left as it
      is, with a warning. In a frozen program without sources, the methods are not compared.
    - The program has replaced a ``lua_...`` script. The client then sends only that script.

    redbolt opens connections of its own:

    - Beside a pool with a limit, it opens two in each process or event loop: one sends, and one listens for
      releases. While one thread sends, the others use the client, and their waiters are still woken. If the
      server is full and refuses redbolt's connection, the client sends for 30 seconds.
    - Without a limit, it opens one for each thread that is sending. ``max_connections=100`` is the default
      of redis-py 8, so there it counts as a limit only in a blocking pool.
    - ``client.close()`` leaves them open for the next client with the same settings. If a host name has moved
      while its old server still answers, also call `redbolt.close`.
    - Retries use a new connection in place of the one that failed. If several tasks retry at once, in a
      cluster, or before redbolt's first answer, they go through the client, which may make one try more.

    In tests, ``patch("redis.lock.Lock.acquire")`` works, and so does ``FLUSHDB`` after a lock that was not
    released. If a test replaces ``time.sleep``, ``asyncio.sleep`` or the clock, as freezegun does, a waiter
    polls with those. `redbolt.local.isolated_locks` does not redirect ``client.lock()``.

    Args:
        wake: False makes this process's waiters poll, including those of the compat classes, until the
            installation is undone. By default, they are woken unless an earlier call has passed False. True
            logs a warning in that case.

    Returns:
        A function that restores the libraries.

    Raises:
        TypeError: ``wake`` is not a bool or None.
    """
    if wake not in (None, True, False):
        raise TypeError(f"wake must be True or False, not {wake!r}")

    with _changing:
        if not _installations:
            _installations.append(_Installation())
        if wake and not WaitingAcquire.may_wake:
            warn_once("install(wake=True) has no effect after install(wake=False): undo that call first")
        elif wake is not None:
            WaitingAcquire.may_wake = wake
        return _installations[0].undo


class _Installation:
    """What one call of `install` has replaced."""

    def __init__(self) -> None:
        self._replaced: list[tuple[Any, str, Any, Any]] = []  # the owner, the name, the old and the new value
        self._locks: dict[type, Replacements] = {}
        self._unknown: dict[str, str] = {}  # the reason for each library that stays as it is
        for library in installed_libraries():
            if reason := why_unknown(library):
                self._unknown[library.name] = reason
                warn_once(f"{reason}, so install() leaves its locks as they are. Look for a newer redbolt")
                continue
            self._replace_lock(library, for_asyncio=False)
            self._replace_lock(library, for_asyncio=True)
            self._watch_commands(library)
            if library is REDIS:
                for owner, name, method in watched_methods():
                    self._replace(owner, name, method)
        choice.other_locks.append(self._choice_for)

    def _replace(self, owner: Any, name: str, value: object) -> None:
        self._replaced.append((owner, name, vars(owner)[name], value))
        setattr(owner, name, value)

    def _replace_lock(self, library: Library, for_asyncio: bool) -> None:
        theirs = own_lock(library, for_asyncio)
        replacements = self._locks[theirs] = Replacements(library, for_asyncio)
        for name, method in replacements.of(vars(theirs)).items():
            self._replace(theirs, name, method)

        module = sys.modules[theirs.__module__]
        name, real, stand_in = ("asyncio", asyncio, ASYNCIO) if for_asyncio else ("mod_time", time, TIME)
        if vars(module).get(name) is real:
            self._replace(module, name, stand_in)

    def _watch_commands(self, library: Library) -> None:
        """Notice commands that concern their connection, as methods and through ``execute_command``."""
        commands = import_module(f"{library.name}.commands.core").ManagementCommands
        for name in STATEFUL:
            if name.lower() in vars(commands):
                self._replace(commands, name.lower(), _noting(vars(commands)[name.lower()], name))

        for package, wrap in (
            (library.name, _noting_reply),
            (f"{library.name}.asyncio", _noting_reply_in_task),
        ):
            client = getattr(import_module(f"{package}.client"), library.name.title())
            if "parse_response" in vars(client):
                self._replace(client, "parse_response", wrap(vars(client)["parse_response"]))

    def _choice_for(self, lock: object) -> EngineChoice | None:
        for kind in type(lock).__mro__:
            name = kind.__module__.partition(".")[0]
            if kind.__name__ == "Lock" and name in self._unknown:
                return EngineChoice(name, self._unknown[name])
        replaced = self._locks.copy().items()  # another thread may be in `install`
        return next((each.choice_for(lock) for kind, each in replaced if isinstance(lock, kind)), None)

    def undo(self) -> None:
        """Restore the libraries. A method that somebody has wrapped since stays, but no engine sends for
        it.
        """
        with _changing:
            if self not in _installations:
                return
            _installations.clear()
            WaitingAcquire.may_wake = True
            choice.other_locks.remove(self._choice_for)
            for replacements in self._locks.values():
                replacements.may_send = False
            for owner, name, old, new in reversed(self._replaced):
                if vars(owner).get(name) is new:
                    setattr(owner, name, old)


def _noting(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    @wraps(method)
    def command(client: Any, *arguments: Any, **options: Any) -> Any:
        note_command(client, name)
        return method(client, *arguments, **options)

    return command


def _note_if_stateful(client: Any, command: object) -> None:
    """``command`` is the first argument of ``execute_command``, which may hold further words."""
    text = command.decode("latin-1") if isinstance(command, bytes) else str(command)
    name = text.partition(" ")[0].upper()
    if name in STATEFUL:
        note_command(client, name)


def _noting_reply(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def parse_response(client: Any, connection: Any, command_name: Any, **options: Any) -> Any:
        if command_name not in _USUAL:
            _note_if_stateful(client, command_name)
        return method(client, connection, command_name, **options)

    return parse_response


def _noting_reply_in_task(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    async def parse_response(client: Any, connection: Any, command_name: Any, **options: Any) -> Any:
        if command_name not in _USUAL:
            _note_if_stateful(client, command_name)
        return await method(client, connection, command_name, **options)

    return parse_response
