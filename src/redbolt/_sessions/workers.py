"""The threads that make the blocking calls of tasks. Their number does not depend on that of the tasks.

An acquire or a release is a generator that yields its pauses. It takes a thread only from one pause to the
next, and goes on without the event loop of its task, so that a blocked loop holds up no other waiter.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from redbolt._base.background import Foreground
from redbolt._base.clock import now_ns
from redbolt._base.log import Survivor
from redbolt._base.system import CLOCK_ID, clock_gettime_ns

__all__ = [
    "Lane",
    "PausedAcquire",
    "Pauses",
    "Report",
    "Wake",
    "Workers",
    "patient_from",
    "sleep_through",
    "time_in_line",
]

Pauses: TypeAlias = Generator[float, None, None]
"""An algorithm that blocks while it asks the servers, and yields the seconds to pause in between."""
Report: TypeAlias = Callable[[object, BaseException | None], None]
"""Receives the result of a call, or its error."""

_IDLE_S: Final = 1.0  # until a thread without work ends


class _Current(threading.local):
    due_ns: int | None = None  # in a worker: since when its current call has been waiting for a thread


_current: Final = _Current()


def _real_seconds() -> float:
    """A clock that no test moves. freezegun has `time.monotonic` stand still in only some threads."""
    return clock_gettime_ns(CLOCK_ID) / 1e9


def patient_from(replied_ns: int) -> int:
    """When the time for an answer begins, given the latest reply of the servers to anybody.

    The wait for a thread counts only as far as the servers were silent during it.
    """
    due_ns = _current.due_ns
    return now_ns() if due_ns is None else max(due_ns, replied_ns)


def time_in_line(replied_ns: int) -> int:
    """For how many nanoseconds the current call has waited for a thread while the servers were answering."""
    due_ns = _current.due_ns
    return 0 if due_ns is None else max(0, replied_ns - due_ns)


def sleep_through(pauses: Pauses) -> None:
    """Run an algorithm to its end in this thread."""
    try:
        for seconds in pauses:
            time.sleep(seconds)
    finally:
        pauses.close()


class Wake(threading.Event):
    """Ends a pause, also one for which no thread waits."""

    on_set: Callable[[], object] | None = None

    def set(self) -> None:
        super().set()
        if (on_set := self.on_set) is not None:
            on_set()


@dataclass(order=True)
class _Booking:
    """A call that waits for its time and for a thread. Whoever takes ``call`` away decides what it does."""

    due_s: float
    number: int
    due_ns: int = field(compare=False)
    call: Callable[[], None] | None = field(compare=False)


class Lane:
    """Threads that make calls in the order in which these are due. They are started on demand."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._changed = threading.Condition()
        self._ready: deque[_Booking] = deque()
        self._later: list[_Booking] = []  # a heap
        self._numbers = itertools.count()
        self._threads = 0
        self._idle = 0

    def submit(self, call: Callable[[], object], report: Report) -> None:
        """Have a thread make a call, and report how it has ended."""

        def work() -> None:
            try:
                result = call()
            except BaseException as error:
                report(None, error)
            else:
                report(result, None)

        self.book(work)

    def submit_steps(self, pauses: Pauses, report: Report) -> None:
        """As `submit`, for an algorithm that needs no thread during its pauses."""

        def work() -> None:
            try:
                self.book(work, next(pauses))
            except StopIteration:
                report(None, None)
            except BaseException as error:
                report(None, error)

        self.book(work)

    def book(self, call: Callable[[], None], seconds: float = 0.0) -> _Booking:
        """Have a thread make a call that raises nothing, after so many seconds."""
        booking = _Booking(
            _real_seconds() + seconds, next(self._numbers), now_ns() + int(seconds * 1e9), call
        )
        with self._changed:
            if seconds > 0:
                heapq.heappush(self._later, booking)
            else:
                self._ready.append(booking)

            try:
                self._find_thread()
            except RuntimeError:  # the system grants no further thread
                if not self._threads:
                    booking.call = None
                    raise
        return booking

    def withdraw(self, booking: _Booking) -> bool:
        """Take a call back. Returns False if it has begun, or was taken back before."""
        with self._changed:
            was_booked = booking.call is not None
            booking.call = None
            return was_booked

    def _find_thread(self) -> None:
        self._changed.notify()
        if self._idle < max(1, len(self._ready)) and self._threads < self._size:
            Foreground(self._work, "redbolt call").start()
            self._threads += 1

    def _work(self) -> None:
        survivor = Survivor("a thread for the calls of tasks")
        while call := self._next_call():
            with survivor:
                call()
            del call  # it may be all that keeps a lock alive

    def _next_call(self) -> Callable[[], None] | None:
        """Wait for a call that is due. None ends the thread."""
        end_s = _real_seconds() + _IDLE_S
        with self._changed:
            while True:
                now_s = _real_seconds()
                while self._later and (self._later[0].due_s <= now_s or self._later[0].call is None):
                    self._ready.append(heapq.heappop(self._later))

                while self._ready:
                    booking = self._ready.popleft()
                    if (call := booking.call) is not None:
                        booking.call = None
                        _current.due_ns = max(booking.due_ns, now_ns() - int((now_s - booking.due_s) * 1e9))
                        if self._ready or self._later:
                            self._changed.notify()
                        return call

                if now_s >= end_s and not self._later:
                    self._threads -= 1
                    return None

                self._idle += 1
                self._changed.wait(
                    min(self._later[0].due_s - now_s, _IDLE_S) if self._later else end_s - now_s
                )
                self._idle -= 1


class Workers:
    """The threads for one database or session. Each kind of call has its own, so none starves another.

    Attributes:
        acquires: for acquires that have just begun, or were woken.
        polls: for acquires whose pause has run out.
    """

    def __init__(self, size: int) -> None:
        self.acquires = Lane(size)
        self.polls = Lane(size)
        self.questions = Lane(size)
        self.releases = Lane(size)


class PausedAcquire:
    """An acquire that workers take from pause to pause."""

    def __init__(self, workers: Workers, pauses: Pauses, wake: Wake, report: Report) -> None:
        self._workers = workers
        self._pauses = pauses
        self._wake = wake
        self._report = report
        self._mutex = threading.RLock()
        self._pause: _Booking | None = None

        wake.on_set = self._end_pause
        self._start = workers.acquires.book(self._go_on)

    def drop_if_not_begun(self) -> None:
        """End it at once, if it still waits for its first thread."""
        if self._workers.acquires.withdraw(self._start):
            self._end(None)

    def _go_on(self) -> None:
        try:
            seconds = next(self._pauses)
            with self._mutex:
                self._pause = self._workers.polls.book(self._go_on, seconds)
                if self._wake.is_set():
                    self._end_pause()
        except StopIteration:
            self._end(None)
        except BaseException as error:
            self._end(error)

    def _end_pause(self) -> None:
        with self._mutex:
            if self._pause is None or not self._workers.polls.withdraw(self._pause):
                return
            try:
                self._workers.acquires.book(self._go_on)
            except RuntimeError:  # no thread can be started, but the other lane has one
                self._workers.polls.book(self._go_on)

    def _end(self, error: BaseException | None) -> None:
        self._wake.on_set = None
        self._pauses.close()
        self._report(None, error)
