"""Replaces the sleep between a redis-py lock's attempts with a wait that ends when the key is released.

The library's lock modules sleep through their globals ``mod_time`` and ``asyncio``, which `TIME_PROXY` and
`ASYNCIO_PROXY` replace. In each process, only the first waiter for a key listens to the server, so a release
causes no thundering herd. The other waiters sleep for the full interval, as do all waiters if the server
lacks client tracking.

A waiter inside a Django transaction also sleeps for the full interval. The holder probably runs the same code
and commits after its release, so a waiter that woke at once would read stale data nearly every time.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from time import monotonic
from types import BuiltinFunctionType
from typing import Any, ClassVar, Final

from redbolt._base import events, process
from redbolt._base.clock import NEVER, now_ns
from redbolt._engine.contract import EVENT_TYPE, KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._engine.drivers import Operation, Wait, WakeEvent
from redbolt._engine.listener import Listener, dispatcher_for
from redbolt._holders.open_transaction import warn_if_in_transaction
from redbolt.compat.redis_py._reports import name_of

__all__ = ["ASYNCIO_PROXY", "TIME_PROXY", "WaitingAcquire", "current_waiter", "note_refusal"]

_NO_TTL: Final = -1
_MIN_WAKEABLE_SLEEP: Final = 0.002  # seconds; a shorter sleep ends before a listener is set up
_MAX_WAKEABLE_SLEEP: Final = 86_400.0

current_waiter: Final[ContextVar[WaitingAcquire | None]] = ContextVar("redbolt_waiter", default=None)
_wait_queues: dict[object, list[WaitingAcquire]] = {}  # a FIFO queue of waiters for each engine and key
_mutex = threading.RLock()


def note_refusal(sender: Any) -> None:
    """Record that the lock was found held, so that the next wait of this acquire can listen for a release."""
    waiter = current_waiter.get()
    if waiter is not None:
        waiter.sender = sender


class WaitingAcquire:
    """The waiting state of one ``acquire`` call.

    Attributes:
        may_wake: False for the whole process after ``install(wake=False)``.
        sender: the sender of the latest attempt; None if the library's client sent it.
        has_waited: whether the call has waited, in which case `close` must be called.
        may_restart: whether the call may restart with a new token. One restart is allowed after each wait.
        has_awaited_undo: whether the call has already timed out waiting for the undo of its token.
        error: the error to raise instead of returning False, if the lock was free but a pending undo
            prevented the last attempt.
    """

    may_wake: ClassVar[bool] = True
    sender: Any = None
    has_waited = False
    may_restart = True
    has_awaited_undo = False
    error: Exception | None = None
    _wait_metric: events.CountedWait | None = None
    _queue_key: object = None  # this waiter's key in `_wait_queues`
    _wake_event: WakeEvent
    _listener: Listener | None = None
    _is_tracked = False  # whether the server will report the next change to the key
    _must_poll = False  # whether CLIENT TRACKING is unavailable, so that the waiter must poll
    _expires_ns = NEVER

    def __init__(
        self, acquire: Callable[..., Any], lock: Any, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> None:
        self._lock = lock
        self._call = acquire, arguments, options
        self._began = monotonic()  # bypass any mock of `time.monotonic`, which may count its calls

    def _named_arguments(self) -> dict[str, Any]:
        acquire, arguments, options = self._call
        _, *named = inspect.signature(acquire).bind(self._lock, *arguments, **options).arguments.items()
        return dict(named)

    def can_change_token(self) -> bool:
        """Return whether the call may restart now, and would generate a new token if it did."""
        return self.may_restart and self._named_arguments().get("token") is None

    def restart(self) -> dict[str, Any]:
        """Return the arguments for restarting the call, with the remaining time as its timeout."""
        self.may_restart = False
        named = self._named_arguments()
        timeout = named.get("blocking_timeout")
        if timeout is None:
            timeout = self._lock.blocking_timeout
        if timeout is not None:
            named["blocking_timeout"] = max(timeout - (monotonic() - self._began), 0)
        return named

    def note_wait(self) -> None:
        """Mark this acquire as waiting, and count it in the waiter metrics."""
        if not self.has_waited and events.wait_observers:
            self._wait_metric = events.CountedWait(name_of(self._lock), type(self._lock).__name__)
        self.has_waited = True

    def begin_wait(self, seconds: Any) -> Any:
        """Start a wait. Return the sender whose engine can end it early, or None if the caller must sleep."""
        self.note_wait()
        self.may_restart = True
        self.error = None
        sender = self.sender
        self.sender = None

        if warn_if_in_transaction() or not self.may_wake:
            return None
        return (
            sender
            if type(seconds) in (int, float) and _MIN_WAKEABLE_SLEEP < seconds < _MAX_WAKEABLE_SLEEP
            else None
        )

    def wait(self, sender: Any, seconds: float) -> Operation[None]:
        """Wait until ``seconds`` have passed or the key may be free."""
        until_ns = now_ns() + int(seconds * 1e9)
        engine = sender._caller_engine()
        queue = self._join_queue((sender._lock_engine, sender._server_key()), engine)
        has_requested_tracking = False
        while now_ns() < until_ns:
            if self._must_poll or queue[0] is not self:
                yield Wait(self._wake_event, until_ns)
                continue

            listener = self._listener_of(engine)
            if not self._is_tracked and not has_requested_tracking:
                has_requested_tracking = True
                listener.track(sender._server_key(), 1, sender._reply_timeout_ns)
            if not listener.events:
                yield Wait(listener, min(until_ns, self._expires_ns))
            has_requested_tracking &= not any(event[EVENT_TYPE] == NODE_READY for event in listener.events)
            if self._may_be_free(listener):
                return

    def _join_queue(self, queue_key: object, engine: Any) -> list[WaitingAcquire]:
        with _mutex:
            if self not in _wait_queues.get(queue_key, ()):
                self._leave_queue()
                self._wake_event = engine.wake_event()
                self._queue_key = queue_key
                _wait_queues.setdefault(queue_key, []).append(self)
            return _wait_queues[queue_key]

    def _listener_of(self, engine: Any) -> Listener:
        """Return the listener, replacing it if its dispatcher has changed.

        The dispatcher changes when a cluster slot moves to another server, and after `redbolt.close`.
        """
        dispatcher = dispatcher_for(engine, "tracking")
        if self._listener is None or self._listener.dispatcher is not dispatcher:
            self._stop_listening()
            self._listener = dispatcher.listener_type(dispatcher, self._wake_event)
            dispatcher.listeners[self._listener] = self._listener
        return self._listener

    def _may_be_free(self, listener: Listener) -> bool:
        """Consume the listener's events, and return whether the key has changed or expired."""
        while listener.events:
            event_type, _, _, value = listener.events.pop(0)
            self._is_tracked = event_type == TTL_REPORTED
            if event_type == TTL_REPORTED:  # a missing key has a TTL of -2, so it counts as expired
                self._expires_ns = NEVER if value == _NO_TTL else now_ns() + (value + 1) * 1_000_000
            elif event_type == KEY_CHANGED:
                self._expires_ns = 0
            elif event_type != NODE_READY and value:
                self._must_poll = True

        if now_ns() < self._expires_ns:
            return False
        self._expires_ns = NEVER
        self._is_tracked = False
        return True

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._is_tracked = False

    def _leave_queue(self) -> None:
        """Leave the queue, and wake the next waiter so that it starts listening."""
        self._stop_listening()
        with _mutex:
            queue = _wait_queues.get(self._queue_key, [])
            if self in queue:
                queue.remove(self)
                if queue:
                    queue[0]._wake_event.wake()
                else:
                    del _wait_queues[self._queue_key]

    def close(self) -> None:
        """Clean up when the acquire ends."""
        self._leave_queue()
        if self._wait_metric is not None:
            self._wait_metric.end()


def _sender_for_wait(seconds: float) -> tuple[WaitingAcquire | None, Any]:
    """Start a wait, and return the waiter and its sender. The sender is None if a test mocks the clock."""
    waiter = current_waiter.get()
    sender = None if waiter is None else waiter.begin_wait(seconds)
    return waiter, sender if type(TIME_PROXY.monotonic) is BuiltinFunctionType else None


class _TimeProxy:
    """A proxy for the `time` module, whose `sleep` ends early when the lock is released."""

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def sleep(self, seconds: float) -> None:
        waiter, sender = _sender_for_wait(seconds)
        # If `sleep` is patched but threads are not, our own wait would block the holder's greenlet.
        library = str(getattr(time.sleep, "__module__", "")).partition(".")[0]
        is_real = library in ("time", process.patched_by() or "time")
        if waiter is None or sender is None or not is_real:
            time.sleep(seconds)
        else:
            sender._run_steps(waiter.wait(sender, seconds))


class _AsyncioProxy:
    """A proxy for the `asyncio` module, whose `sleep` ends early when the lock is released."""

    def __getattr__(self, name: str) -> Any:
        return getattr(asyncio, name)

    async def sleep(self, seconds: float) -> None:
        waiter, sender = _sender_for_wait(seconds)
        if waiter is None or sender is None or getattr(asyncio.sleep, "__module__", "") != "asyncio.tasks":
            await asyncio.sleep(seconds)
        else:
            await sender._run_steps(waiter.wait(sender, seconds))


TIME_PROXY: Final[Any] = _TimeProxy()
ASYNCIO_PROXY: Final[Any] = _AsyncioProxy()


def _reset_after_fork() -> None:
    global _mutex
    _mutex = threading.RLock()
    _wait_queues.clear()


process.on_fork(_reset_after_fork)
