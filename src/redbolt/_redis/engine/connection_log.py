"""Logs each opened and each discarded connection at DEBUG.

The engines open and discard connections under their mutexes, where a log handler must not run: it may block,
switch greenlets, or use a lock itself. So they only queue events, and a thread of this module logs them. That
thread runs only at DEBUG.

The native engine queues its events without the GIL, so it can neither read the log level nor start the
thread. It calls `watch` when it is set up, and before the first attempt that follows an event. The thread
then polls it.
"""

from __future__ import annotations

import atexit
import logging
import time
import weakref
from collections import deque
from contextlib import suppress
from typing import Final, Protocol

from redbolt._base import process
from redbolt._base.background import OnDemandThread
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.system import register_at_fork
from redbolt._redis.clients.node import Node

__all__ = ["STALE_SPARE", "UNUSED", "WRONG_SERVER", "finish", "note", "watch"]

# The reasons for discarding a connection that has not failed. A failed connection reports its error instead.
UNUSED: Final = "it is no longer needed"
WRONG_SERVER: Final = "the server's address or role may have changed"
STALE_SPARE: Final = "it became unusable while it was idle"

_MAX_EVENTS: Final = 4096  # if the handlers cannot keep up, the oldest events are dropped
_POLL_INTERVAL_NS: Final = 50_000_000
_FINISH_TIMEOUT_S: Final = 0.1


class _NativeEngine(Protocol):
    def collect_connection_events(self) -> None:
        """Pass the queued events to `note`."""


_log = logging.getLogger("redbolt")
_events: deque[tuple[float, Node, str, str | None]] = deque(maxlen=_MAX_EVENTS)
_native_engines: weakref.WeakSet[_NativeEngine] = weakref.WeakSet()
_is_polling = False
_is_exiting = False


def note(node: Node, peer: str, reason: str | None, age_ns: int = 0) -> None:
    """Queue an event, if DEBUG is enabled. This runs no handler, so the caller may hold any mutex.

    Args:
        node: the server as it was configured.
        peer: the ``host:port`` that the socket is connected to, or an empty string.
        reason: why the connection was discarded, or None if it was opened.
        age_ns: how long ago that happened.
    """
    if _is_enabled():
        _events.append((time.time() - age_ns / 1e9, node, peer, reason))
        _start_thread()


def watch(engine: _NativeEngine) -> None:
    """Collect a native engine's events now and, while DEBUG is enabled, from now on."""
    global _is_polling
    _native_engines.add(engine)
    engine.collect_connection_events()
    if _is_enabled():
        _is_polling = True
        _start_thread()


def finish() -> None:
    """Give the thread a moment to log the remaining events, and end it. The next event restarts it."""
    _stop_polling()
    _collect()
    deadline = time.monotonic() + _FINISH_TIMEOUT_S
    while _events and _thread.is_running and time.monotonic() < deadline:
        wake_sleepers()
        time.sleep(0.001)
    _thread.end(wake_sleepers, _FINISH_TIMEOUT_S)


def _is_enabled() -> bool:
    return _log.getEffectiveLevel() <= logging.DEBUG  # `isEnabledFor` may wait for the logging module's lock


def _start_thread() -> None:
    if not (_is_exiting or process.fork_is_pending() or process.is_subinterpreter()):
        with suppress(RuntimeError):  # no thread can be started, so the events stay queued
            _thread.start()


def _stop_polling() -> None:
    global _is_polling
    _is_polling = False


def _collect() -> None:
    for engine in list(_native_engines):
        engine.collect_connection_events()


def _has_work() -> bool:
    return bool(_events) or (_is_polling and _is_enabled())


def _poll_and_log() -> None:
    if _is_polling:
        sleep_until(now_ns() + _POLL_INTERVAL_NS, unless=lambda: not _is_polling)
        _collect()
    _log_queued()


def _log_queued() -> None:
    for _ in range(len(_events)):  # a handler that uses a lock may add more
        try:
            event = _events.popleft()
        except IndexError:
            return
        if _log.isEnabledFor(logging.DEBUG):
            _log.handle(_record(*event))


def _record(created: float, node: Node, peer: str, reason: str | None) -> logging.LogRecord:
    """Return an event's log record, which carries the time of the event."""
    server = node.address if peer in ("", node.address) else f"{node.address} ({peer})"
    message, args = (
        ("opened a connection to %s", (server,))
        if reason is None
        else ("discarded a connection to %s: %s", (server, node.scrubbed(reason)))
    )
    record = _log.makeRecord(_log.name, logging.DEBUG, __file__, 0, message, args, None)
    record.relativeCreated -= (record.created - created) * 1000
    record.created = created
    record.msecs = created % 1 * 1000 // 1
    return record


def _at_exit() -> None:
    """End the thread, which must not hold a stream's lock during finalization, and log what is left."""
    global _is_exiting
    _is_exiting = True
    if not process.fork_is_pending():
        finish()
        _log_queued()


_thread: Final = OnDemandThread("redbolt-log", "the thread that logs connections", _poll_and_log, _has_work)

atexit.register(_at_exit)
register_at_fork(before=finish)  # Python warns when a multi-threaded process forks
process.on_fork(_events.clear)
process.on_patch(_stop_polling)  # the native engines delegate to pure engines from then on
