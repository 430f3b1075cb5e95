"""All that differs between Windows and POSIX systems.

The names at the end are the standard library's own on POSIX, so they cost nothing there. On Windows they are
substitutes with the same interface.
"""

from __future__ import annotations

import errno
import os
import select as _select
import socket
import struct
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from queue import SimpleQueue
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

__all__ = [
    "AF_UNIX", "CLOCK_ID", "CONNECTING_ERRORS", "ENGINE_VARIABLE", "ENVIRONMENT", "LINGER_RESET",
    "LONGEST_WAIT", "WINDOWS", "clock_gettime_ns", "files", "register_at_fork", "require_posix", "select",
    "strerror", "watcher_for",
]  # fmt: skip

WINDOWS: Final = sys.platform == "win32"

_IN, _OUT, _ERROR, _INVALID = 1, 4, 8, 32  # the events of `_Poll`
# Windows words these errors differently, and in the user's language. Causes are recognised by their text.
_WINSOCK_ERRORS: Final = {
    10051: "Network is unreachable",
    10053: "Connection reset by peer",  # WSAECONNABORTED: the reset was the answer to data
    10054: "Connection reset by peer",
    10060: "Connection timed out",
    10061: "Connection refused",
    10065: "No route to host",
}


def require_posix(what: str, instead: str) -> None:
    """Raise NotImplementedError on Windows, with advice on what to do ``instead``."""
    if WINDOWS:
        raise NotImplementedError(f"{what} does not work on Windows: {instead}, or use WSL")


def strerror(code: int, default: str | None = None) -> str:
    """As `os.strerror`, which does not know the errors of Winsock. ``default`` is an exception's own text."""
    if code in _WINSOCK_ERRORS:
        return _WINSOCK_ERRORS[code]
    return default or (errno.errorcode.get(code, str(code)) if code > 10_000 else os.strerror(code))


class _Poll:
    """`select.poll`, built on `select.select`. Another thread may change it during a wait, for the next."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fd: int, events: int) -> None:
        self._events[fd] = events

    def unregister(self, fd: int) -> None:
        del self._events[fd]

    def poll(self, timeout: float | None = None) -> list[tuple[int, int]]:
        wanted = self._events.copy()
        if not any(wanted.values()):  # Winsock refuses to wait for nothing
            time.sleep((timeout or 0) / 1000)
            return []
        try:
            return _ready(wanted, None if timeout is None else timeout / 1000)
        except OSError:  # a socket is closed, and the error does not say which
            return [found for fd, events in wanted.items() for found in _ready_or_invalid(fd, events)]


def _ready(wanted: dict[int, int], seconds: float | None) -> list[tuple[int, int]]:
    reading = [fd for fd, events in wanted.items() if events & _IN]
    writing = [fd for fd, events in wanted.items() if events & _OUT]
    found: dict[int, int] = {}
    # A connect that has failed is only in the third list.
    lists = _select.select(reading, writing, writing, seconds)
    for fds, event in zip(lists, (_IN, _OUT, _ERROR), strict=True):
        for fd in fds:
            found[fd] = found.get(fd, 0) | event
    return list(found.items())


def _ready_or_invalid(fd: int, events: int) -> list[tuple[int, int]]:
    try:
        return _ready({fd: events}, 0)
    except OSError:
        return [(fd, _INVALID)]


class _SocketFiles:
    """The functions of `os` for pipes. Windows can only select sockets, so a pipe is a pair of them."""

    def __init__(self) -> None:
        self._ends: dict[int, socket.socket] = {}

    def pipe(self) -> tuple[int, int]:
        reader, writer = _socket_pair()
        self._ends |= {reader.fileno(): reader, writer.fileno(): writer}
        return reader.fileno(), writer.fileno()

    def set_blocking(self, fd: int, blocking: bool) -> None:
        self._ends[fd].setblocking(blocking)

    def read(self, fd: int, size: int) -> bytes:
        return self._ends[fd].recv(size)

    def write(self, fd: int, data: bytes) -> int:
        end = self._ends.get(fd)  # another thread may have closed it
        return 0 if end is None else end.send(data)

    def close(self, fd: int) -> None:
        self._ends.pop(fd).close()

    def fstat(self, fd: int) -> os.stat_result:
        """The same for all: sockets are not descriptors here, so `os.closerange` cannot take them away."""
        return os.stat_result((0,) * 10)


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    reader, writer = socket.socketpair()
    writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or a byte may wait 200 ms for an ACK
    writer.setblocking(False)
    return reader, writer


class _Watcher:
    """`add_reader` and `add_writer` for a proactor loop, which has neither. Only for the loop's thread.

    While there are sockets to watch, a thread waits until one is ready, and has the loop call back. The
    thread keeps neither this object nor the loop alive.
    """

    _poll: _Poll
    _writer: socket.socket  # a byte has the thread look at `_poll` again

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = weakref.ref(loop)
        self._callbacks: dict[tuple[int, int], Callable[[], object]] = {}  # by socket and event
        self._stop: Callable[[], object] | None = None

    def add_reader(self, fd: int, callback: Callable[[], object]) -> None:
        self._callbacks[fd, _IN] = callback
        self._update(fd)

    def add_writer(self, fd: int, callback: Callable[[], object]) -> None:
        self._callbacks[fd, _OUT] = callback
        self._update(fd)

    def remove_reader(self, fd: int) -> None:
        if self._callbacks.pop((fd, _IN), None):
            self._update(fd)

    def remove_writer(self, fd: int) -> None:
        if self._callbacks.pop((fd, _OUT), None):
            self._update(fd)

    def _update(self, fd: int) -> None:
        if self._stop is None:
            self._start()
        if events := sum(event for event in (_IN, _OUT) if (fd, event) in self._callbacks):
            self._poll.register(fd, events)
        else:
            self._poll.unregister(fd)
        with suppress(BlockingIOError):  # enough bytes are waiting
            self._writer.send(b"\0")
        if not self._callbacks and self._stop is not None:
            self._stop()
            self._stop = None

    def _start(self) -> None:
        reader, self._writer = _socket_pair()
        self._poll = _Poll()
        self._poll.register(reader.fileno(), _IN)
        served: SimpleQueue[None] = SimpleQueue()
        arguments = weakref.ref(self), self._poll, reader, served
        threading.Thread(target=_watch, args=arguments, name="redbolt-watcher", daemon=True).start()
        self._stop = weakref.finalize(self, _end_watch, self._writer, served)

    def ask_loop(self, served: SimpleQueue[None]) -> None:
        """Have the loop call back. For the watching thread."""
        if (loop := self._loop()) is not None:
            with suppress(RuntimeError):  # it is closed
                loop.call_soon_threadsafe(self._serve, served)

    def _serve(self, served: SimpleQueue[None]) -> None:
        # Poll again, and check each callback before its call: a number may be another socket's by now.
        callbacks = self._callbacks.copy()
        try:
            for fd, events in self._poll.poll(0):
                for event in (_IN, _OUT):
                    callback = callbacks.get((fd, event))
                    is_due = events & (event | _ERROR | _INVALID)
                    if is_due and callback and callback is self._callbacks.get((fd, event)):
                        callback()
        finally:
            served.put(None)


def _watch(
    known: weakref.ref[_Watcher], poll: _Poll, reader: socket.socket, served: SimpleQueue[None]
) -> None:
    with reader, suppress(ConnectionError):
        while True:
            ready = dict(poll.poll())
            if ready.pop(reader.fileno(), 0):
                if not reader.recv(65_536):
                    return
            elif (watcher := known()) is not None:
                watcher.ask_loop(served)
                del watcher
                served.get()  # the sockets stay ready until then


def _end_watch(writer: socket.socket, served: SimpleQueue[None]) -> None:
    writer.close()
    served.put(None)


def watcher_for(loop: AbstractEventLoop) -> _Watcher | None:
    """What watches sockets for an event loop; None if the loop does so itself."""
    from asyncio.proactor_events import BaseProactorEventLoop  # programs with threads do not import asyncio

    return _Watcher(loop) if isinstance(loop, BaseProactorEventLoop) else None


if sys.platform == "win32":
    select = SimpleNamespace(poll=_Poll, POLLIN=_IN, POLLOUT=_OUT)
    files = _SocketFiles()
    AF_UNIX = 1  # Winsock's number; no socket has it, since `Node` refuses a path
    CONNECTING_ERRORS = frozenset((errno.EWOULDBLOCK,))
    LINGER_RESET = struct.pack("HH", 1, 0)
    LONGEST_WAIT = 0.25  # seconds; Ctrl-C does not end the wait for a `threading.Lock`
    ENGINE_VARIABLE, _environment = "REDBOLT_ENGINE", os.environ
    CLOCK_ID = 0

    def clock_gettime_ns(clock: int) -> int:
        return time.perf_counter_ns()  # includes suspend; before Python 3.13, `monotonic` has steps of 16 ms

    def register_at_fork(**hooks: Callable[[], object]) -> None:
        """Nothing forks."""

else:
    import os as files
    import select
    from os import register_at_fork
    from socket import AF_UNIX
    from time import clock_gettime_ns

    CONNECTING_ERRORS = frozenset((errno.EINPROGRESS, errno.EINTR))
    LINGER_RESET = struct.pack("ii", 1, 0)
    LONGEST_WAIT = threading.TIMEOUT_MAX
    ENGINE_VARIABLE, _environment = b"REDBOLT_ENGINE", os.environb
    if hasattr(time, "CLOCK_BOOTTIME"):
        CLOCK_ID = time.CLOCK_BOOTTIME
    elif sys.platform == "darwin":  # here CLOCK_MONOTONIC stops during suspend, CLOCK_MONOTONIC_RAW does not
        CLOCK_ID = time.CLOCK_MONOTONIC_RAW
    else:
        CLOCK_ID = time.CLOCK_MONOTONIC

ENVIRONMENT: Final[Mapping[Any, Any]] = getattr(_environment, "_data", _environment)
"""The dict behind `os.environ`, whose ``get`` raises and catches two exceptions for a missing variable."""
