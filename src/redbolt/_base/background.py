"""Starts all threads of the library. There are two kinds, which differ under gevent and eventlet:

- A `Background` does work that must go on while the application is blocked. It is always a real thread.
- A `Foreground` runs the application's code, or uses its objects. There it is a greenlet of the application,
  whoever starts it. `OnDemand` is a loop of this kind that runs only while it has work.

`start_helper` makes a single call for a thread of either kind, and that call is of the same kind.

All greenlets of a thread stand still while one of them computes or waits in C, and renewals must not. So
there a `Background` runs in a *side thread*, which the library's original ``start_new_thread`` starts. Two
rules keep it independent of the program's greenlets:

- What they share is guarded by the real locks of this module, and nobody switches greenlets while holding
  one. Code that may switch uses a `shared_rlock`.
- A side thread wakes a greenlet only through `in_foreground`.

Code that uses patched sockets, such as a client's connection class, gives a side thread a hub of its own. A
hub cannot be freed while its sockets live. So a side thread never ends, and is used for the next
`Background`. `redbolt._base.halt` stops it when the interpreter exits.
"""

from __future__ import annotations

import _thread
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from importlib import import_module
from typing import Any, Final, TypeAlias

from redbolt._base import greenlets, process
from redbolt._base.greenlets import original
from redbolt._base.halt import run_haltable
from redbolt._base.interpreter import start_thread
from redbolt._base.log import Survivor
from redbolt._base.pipe import Pipe
from redbolt._base.system import select

__all__ = [
    "Background", "Foreground", "OnDemand", "RealThread", "Signal", "in_foreground", "is_side_thread",
    "real_lock", "real_rlock", "shared_rlock", "start_helper", "usable_wait",
]  # fmt: skip

RealThread: TypeAlias = "threading.Thread"  # noqa: TID251
"""For annotations in other modules, which may not name that class."""

_Call = Callable[[], object]
_TURN_S: Final = 0.001  # for so long a side thread waits, or lets its helpers run, while it has any


def real_lock() -> _thread.LockType:
    """A lock for threads, which knows nothing of greenlets."""
    lock: _thread.LockType = original("_thread", "allocate_lock")()
    return lock


def real_rlock() -> threading.RLock:
    """The same for a reentrant lock."""
    lock: threading.RLock = original("_thread", "RLock")()
    return lock


def shared_rlock() -> AbstractContextManager[object]:
    """A reentrant lock for greenlets of several threads. Its holder may switch greenlets."""
    return _PolledLock() if process.patched_by() else threading.RLock()


class _PolledLock:
    """Its waiters poll, because eventlet cannot wake a greenlet of another thread."""

    def __init__(self) -> None:
        self._lock = real_lock()
        self._holds: list[int] = []  # the id of the holder, once for each hold

    def __enter__(self) -> None:
        me = threading.get_ident()
        while me not in self._holds and not self._lock.acquire(blocking=False):
            time.sleep(_TURN_S)
        self._holds.append(me)

    def __exit__(self, *error: object) -> None:
        self._holds.pop()
        if not self._holds:
            self._lock.release()


class Signal:
    """An event for which one `Background` waits. Any thread or greenlet may set it."""

    def __init__(self) -> None:
        self._unset = real_lock()
        self._unset.acquire()

    def set(self) -> None:
        """End the wait that runs, or else the next one."""
        try:
            self._unset.release()
        except RuntimeError:
            pass  # it is set already

    def wait(self, seconds: float) -> None:
        """Wait until it is set, and clear it. It may return earlier."""
        self._unset.acquire(timeout=usable_wait(max(0.0, seconds)))


def _daemon(target: _Call, name: str) -> threading.Thread:  # noqa: TID251
    return threading.Thread(target=run_haltable, args=(target,), name=name, daemon=True)  # noqa: TID251


class Background:
    """A daemon thread that runs one function. Starting it switches no greenlets."""

    def __init__(self, target: _Call, name: str) -> None:
        self._target = target
        self._is_done = False
        self.thread = None if process.patched_by() else _daemon(target, name)
        """None if it runs in a side thread."""

    def start(self) -> None:
        """Raises RuntimeError if no thread can be started."""
        if self.thread is not None:
            start_thread(self.thread)
            return

        _open_foreground()
        try:
            side = _idle.pop()
        except IndexError:
            side = _SideThread()
        side.run(self._run)

    def _run(self) -> None:
        try:
            self._target()
        finally:
            self._is_done = True

    def join(self, seconds: float) -> None:
        """Wait until its function has returned, at most for that long."""
        if self.thread is not None:
            if self.thread.is_alive():  # else another thread may be just about to start it
                self.thread.join(seconds)
            return

        end = time.monotonic() + seconds
        while not self._is_done and time.monotonic() < end:
            time.sleep(_TURN_S)


class Foreground:
    """A daemon thread, or a greenlet of the application. Starting it switches no greenlets."""

    def __init__(self, target: _Call, name: str) -> None:
        self.name = name
        self._thread = _daemon(target, name)
        self._due_in: int | None = None  # the generation of the process in which a greenlet has yet to begin

    def start(self) -> None:
        """Raises RuntimeError if no thread can be started."""
        if not process.patched_by():
            start_thread(self._thread)
            return

        self._due_in = process.generation
        if _deliver is not None:
            _deliver(self._begin)
        else:
            start_helper(self._begin, self.name)

    def _begin(self) -> None:
        try:
            if self._is_due():
                start_thread(self._thread)
        finally:
            self._due_in = None
        if is_side_thread():  # it runs its greenlets only while it has a helper
            self.join()

    def _is_due(self) -> bool:
        return self._due_in == process.generation

    def is_alive(self) -> bool:
        """Whether it was started in this process, and has not ended."""
        return self._is_due() or self._thread.is_alive()

    def is_current(self) -> bool:
        """Whether the caller runs in it."""
        return threading.current_thread() is self._thread

    def join(self, seconds: float | None = None) -> None:
        """Wait until its function has returned, at most for that long."""
        began = time.monotonic()
        while self._is_due() and (seconds is None or time.monotonic() < began + seconds):
            time.sleep(_TURN_S)
        if self._thread.is_alive():
            self._thread.join(seconds)


class OnDemand:
    """A `Foreground` that repeats a step while there is work. It survives errors, but not a fork.

    It uses no mutex, so signal handlers and finalizers may start it.

    Args:
        name: that of the thread.
        description: how the log refers to it.
        step: one pass of the work, with its pause.
        has_work: whether another pass is needed.
    """

    def __init__(self, name: str, description: str, step: _Call, has_work: _Call) -> None:
        self._name = name
        self._description = description
        self._step = step
        self._has_work = has_work
        self._threads: dict[int, Foreground] = {}  # the one in charge, by the generation of the process

    @property
    def is_running(self) -> bool:
        return process.generation in self._threads

    def start(self) -> None:
        """Start the thread unless it runs. Call this after adding work.

        Raises:
            RuntimeError: no thread can be started.
        """
        if process.generation in self._threads:
            return
        thread: Foreground = Foreground(lambda: self._run(thread), self._name)
        try:
            if self._take_charge(thread):
                thread.start()
        except BaseException:
            self._resign(thread)
            raise

    def end(self, wake: _Call, seconds: float) -> None:
        """End the thread after its step, and wait at most that long. ``wake()`` ends the step's pause."""
        thread = self._threads.pop(process.generation, None)
        if thread is not None and not thread.is_current():
            wake()
            thread.join(seconds)

    def is_ended(self) -> bool:
        """For a step: whether its thread has to end."""
        thread = self._threads.get(process.generation)
        return thread is None or not thread.is_current()

    def _run(self, thread: Foreground) -> None:
        survivor = Survivor(self._description)
        try:
            while self._is_in_charge(thread):
                with survivor:
                    self._step()
                if self._is_in_charge(thread) and not self._has_work():
                    self._resign(thread)
                    if self._has_work():  # added just now, by a caller that found the thread running
                        self._take_charge(thread)
        finally:
            self._resign(thread)

    def _is_in_charge(self, thread: Foreground) -> bool:
        return self._threads.get(process.generation) is thread

    def _take_charge(self, thread: Foreground) -> bool:
        return self._threads.setdefault(process.generation, thread) is thread

    def _resign(self, thread: Foreground) -> None:
        if self._is_in_charge(thread):
            self._threads.pop(process.generation, None)


class _SideThread:
    """A real thread beside the greenlets, which runs one function after another."""

    def __init__(self) -> None:
        self.helpers: set[object] = set()  # one entry for each greenlet in it that has not ended
        self._calls: deque[_Call] = deque()
        self._has_call = Signal()
        original("_thread", "start_new_thread")(run_haltable, (self._serve,))

    def run(self, call: _Call) -> None:
        self._calls.append(call)
        self._has_call.set()

    def _serve(self) -> None:
        _side_threads[threading.get_native_id()] = self
        greenlets.allow_waits_here()
        while True:
            while not self._calls:
                self._has_call.wait(3600)
            self._calls.popleft()()
            _idle.append(self)


_side_threads: dict[int, _SideThread] = {}  # by their native ids
_idle: list[_SideThread] = []


def _this_side_thread() -> _SideThread | None:
    return _side_threads.get(threading.get_native_id()) if _side_threads else None


def is_side_thread() -> bool:
    """Whether the caller runs beside the program's greenlets, and so must not use their locks."""
    return _this_side_thread() is not None


# ---- helpers ----


def start_helper(target: _Call, name: str) -> None:
    """Make a call that may hang in a daemon thread, or in a greenlet of the calling thread.

    Raises:
        RuntimeError: no thread can be started.
    """
    if sys.is_finalizing() or not process.patched_by():
        start_thread(_daemon(target, name))
        return

    side, mark = _this_side_thread(), object()
    helpers = set() if side is None else side.helpers

    def run() -> None:
        try:
            target()
        finally:
            helpers.discard(mark)

    helpers.add(mark)
    _thread.start_new_thread(run, ())  # unlike `Thread.start`, it does not switch greenlets  # noqa: TID251


def usable_wait(seconds: float) -> float:
    """For how much of that time a `Background` may block now. Its helpers, if they are greenlets, run
    first.
    """
    side = _this_side_thread()
    if side is None or not side.helpers:
        return seconds
    time.sleep(_TURN_S)
    return min(seconds, _TURN_S)


# ---- the program's greenlets ----

_deliver: Callable[[_Call], object] | None = None  # has the hub of the program make a call


def in_foreground(call: _Call) -> None:
    """Make a call that may touch the program's greenlets: at once, or from a side thread when they run
    next.
    """
    if _deliver is not None and is_side_thread():
        _deliver(call)
    else:
        call()


def _open_foreground() -> None:
    """Find the way to the program's hub. Until the main thread has asked, gevent's own locks are that way."""
    global _deliver
    if _deliver is not None or is_side_thread():
        return

    if process.patched_by() == "eventlet":
        _deliver = _Mailbox().send
    else:
        gevent: Any = import_module("gevent")
        if (hub := gevent.get_hub()).main_hub:
            _deliver = partial(hub.loop.run_callback_threadsafe, gevent.spawn_raw)


class _Mailbox:
    """A greenlet that makes calls for other threads. The hub of eventlet has no method for that."""

    def __init__(self) -> None:
        self._calls: deque[_Call] = deque()
        self._pipe = Pipe()
        self._reader = self._pipe.open()
        _thread.start_new_thread(self._serve, (process.generation,))  # noqa: TID251

    def send(self, call: _Call) -> None:
        self._calls.append(call)
        self._pipe.wake()

    def _serve(self, generation: int) -> None:
        poll = greenlets.poll()
        poll.register(self._reader, select.POLLIN)
        while True:
            is_readable = poll.poll()
            if generation != process.generation:
                return
            if is_readable:
                self._pipe.drain()
            while self._calls:
                _thread.start_new_thread(self._calls.popleft(), ())  # noqa: TID251


def _after_fork() -> None:
    global _deliver
    _deliver = None
    _side_threads.clear()
    _idle.clear()


process.on_fork(_after_fork)
