"""The pause between two attempts of a lock of redis-py, which ends early when the key is released.

The library's lock modules sleep through their globals ``mod_time`` and ``asyncio``. `TIME` and `ASYNCIO`
stand in for these. Of the waiters for one key in a process, only the first listens to the server, so a
release causes no storm. The others, and all on a server without tracking, sleep for the whole pause.

So does a waiter inside a Django transaction. The holder probably runs the same code and commits after its
release, so a waiter that woke at once would read stale data nearly every time.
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
from redbolt._engine.contract import KEY_CHANGED, NODE_READY, TTL_REPORTED
from redbolt._engine.drivers import Operation, Wait, WakeEvent
from redbolt._engine.listener import Listener, dispatcher_for
from redbolt._holders.open_transaction import warn_if_in_transaction
from redbolt.compat.redis_py._reports import name_of

__all__ = ["ASYNCIO", "TIME", "WaitingAcquire", "current_waiter", "note_refusal"]

_NO_TTL: Final = -1
_SHORTEST: Final = 0.002  # seconds; listening would take longer than such a pause
_LONGEST: Final = 86_400.0

current_waiter: Final[ContextVar[WaitingAcquire | None]] = ContextVar("redbolt_waiter", default=None)
_lines: dict[object, list[WaitingAcquire]] = {}  # by engine and key, in the order of arrival
_changing = threading.RLock()


def note_refusal(sender: Any) -> None:
    """An engine has found the key taken, so the next pause of this acquire may listen for its release."""
    waiter = current_waiter.get()
    if waiter is not None:
        waiter.sender = sender


class WaitingAcquire:
    """One call of ``acquire``.

    Attributes:
        may_wake: False for the whole process after ``install(wake=False)``.
        sender: has sent the attempt before the next pause; None if the library's client has.
        has_paused: whether `close` is needed.
        may_restart: whether the call can begin again with a new token now. It can once after each pause.
        has_awaited_undo: whether it has waited in vain for the undo of its token.
        error: to be raised in place of returning False, because the last attempt has left a free key alone.
    """

    may_wake: ClassVar[bool] = True
    sender: Any = None
    has_paused = False
    may_restart = True
    has_awaited_undo = False
    error: Exception | None = None
    _counted: events.CountedWait | None = None
    _place: object = None  # its key in `_lines`
    _wake_event: WakeEvent
    _listener: Listener | None = None
    _is_tracked = False  # whether the server reports the next change
    _is_blind = False  # whether the server lacks tracking
    _expires_ns = NEVER

    def __init__(
        self, acquire: Callable[..., Any], lock: Any, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> None:
        self._lock = lock
        self._call = acquire, arguments, options
        self._began = monotonic()  # not `time.monotonic`, whose mock may count its calls

    def _named_arguments(self) -> dict[str, Any]:
        acquire, arguments, options = self._call
        _, *named = inspect.signature(acquire).bind(self._lock, *arguments, **options).arguments.items()
        return dict(named)

    def can_change_token(self) -> bool:
        """Whether the call may begin again now, and would then make up another token."""
        return self.may_restart and self._named_arguments().get("token") is None

    def restart(self) -> dict[str, Any]:
        """Return the arguments with which the call begins again, for the time that it has left."""
        self.may_restart = False
        named = self._named_arguments()
        limit = named.get("blocking_timeout")
        if limit is None:
            limit = self._lock.blocking_timeout
        if limit is not None:
            named["blocking_timeout"] = max(limit - (monotonic() - self._began), 0)
        return named

    def note_wait(self) -> None:
        """Count it as waiting from now on."""
        if not self.has_paused and events.wait_observers:
            self._counted = events.CountedWait(name_of(self._lock), type(self._lock).__name__)
        self.has_paused = True

    def begin_pause(self, seconds: Any) -> Any:
        """Returns the sender whose engine can end the pause early; None if the caller has to sleep."""
        self.note_wait()
        self.may_restart = True
        self.error = None
        sender = self.sender
        self.sender = None

        if warn_if_in_transaction() or not self.may_wake:
            return None
        return sender if type(seconds) in (int, float) and _SHORTEST < seconds < _LONGEST else None

    def pause(self, sender: Any, seconds: float) -> Operation[None]:
        """Wait for so many seconds, or until the key may be free."""
        until_ns = now_ns() + int(seconds * 1e9)
        engine = sender._caller_engine()
        line = self._join((sender._lock_engine, sender._server_key()), engine)
        has_asked = False
        while now_ns() < until_ns:
            if self._is_blind or line[0] is not self:
                yield Wait(self._wake_event, until_ns)
                continue

            listener = self._listener_of(engine)
            if not self._is_tracked and not has_asked:
                has_asked = True
                listener.track(sender._server_key(), 1, sender._limit_ns)
            if not listener.events:
                yield Wait(listener, min(until_ns, self._expires_ns))
            has_asked &= not any(event[0] == NODE_READY for event in listener.events)
            if self._may_be_free(listener):
                return

    def _join(self, place: object, engine: Any) -> list[WaitingAcquire]:
        with _changing:
            if self not in _lines.get(place, ()):
                self._leave()
                self._wake_event = engine.wake_event()
                self._place = place
                _lines.setdefault(place, []).append(self)
            return _lines[place]

    def _listener_of(self, engine: Any) -> Listener:
        """The listener. Its dispatcher changes with the server of a cluster's slot, and after
        `redbolt.close`.
        """
        dispatcher = dispatcher_for(engine, "tracking")
        if self._listener is None or self._listener.dispatcher is not dispatcher:
            self._stop_listening()
            self._listener = dispatcher.listener_type(dispatcher, self._wake_event)
            dispatcher.listeners[self._listener] = self._listener
        return self._listener

    def _may_be_free(self, listener: Listener) -> bool:
        """Take the events of the listener."""
        while listener.events:
            what, _, _, value = listener.events.pop(0)
            self._is_tracked = what == TTL_REPORTED
            if what == TTL_REPORTED:  # a key that is gone has a negative TTL too
                self._expires_ns = NEVER if value == _NO_TTL else now_ns() + (value + 1) * 1_000_000
            elif what == KEY_CHANGED:
                self._expires_ns = 0
            elif what != NODE_READY and value:
                self._is_blind = True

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

    def _leave(self) -> None:
        """Leave the line. The next waiter begins to listen."""
        self._stop_listening()
        with _changing:
            line = _lines.get(self._place, [])
            if self in line:
                line.remove(self)
                if line:
                    line[0]._wake_event.wake()
                else:
                    del _lines[self._place]

    def close(self) -> None:
        """The acquire has ended."""
        self._leave()
        if self._counted is not None:
            self._counted.end()


def _sender_for_pause(seconds: float) -> tuple[WaitingAcquire | None, Any]:
    """The waiter, and its sender unless a test has replaced the clock."""
    waiter = current_waiter.get()
    sender = None if waiter is None else waiter.begin_pause(seconds)
    return waiter, sender if type(TIME.monotonic) is BuiltinFunctionType else None


class _Time:
    """The module `time`, with another `sleep`."""

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def sleep(self, seconds: float) -> None:
        waiter, sender = _sender_for_pause(seconds)
        is_real = str(getattr(time.sleep, "__module__", "")).partition(".")[0] in (
            "time",
            "gevent",
            "eventlet",
        )
        if waiter is None or sender is None or not is_real:
            time.sleep(seconds)
        else:
            sender._run_steps(waiter.pause(sender, seconds))


class _Asyncio:
    """The module `asyncio`, with another `sleep`."""

    def __getattr__(self, name: str) -> Any:
        return getattr(asyncio, name)

    async def sleep(self, seconds: float) -> None:
        waiter, sender = _sender_for_pause(seconds)
        if waiter is None or sender is None or getattr(asyncio.sleep, "__module__", "") != "asyncio.tasks":
            await asyncio.sleep(seconds)
        else:
            await sender._run_steps(waiter.pause(sender, seconds))


TIME: Final[Any] = _Time()
ASYNCIO: Final[Any] = _Asyncio()


def _forked() -> None:
    global _changing
    _changing = threading.RLock()
    _lines.clear()


process.on_fork(_forked)
