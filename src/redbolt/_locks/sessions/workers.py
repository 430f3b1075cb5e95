"""Worker threads that make blocking calls for asyncio tasks. Their number is independent of the task count.

An acquire or release is a generator that yields the delays between its steps. It occupies a thread only
during a step. It advances without its task's event loop, so a blocked loop does not delay other waiters.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Final

from redbolt._base.background import ForegroundThread
from redbolt._base.clock import now_ns
from redbolt._base.greenlets import warn_if_wait_blocks_greenlets
from redbolt._base.log import ErrorGuard
from redbolt._base.system import CLOCK_ID, clock_gettime_ns

__all__ = [
    "BlockingSteps",
    "ResultCallback",
    "SteppedAcquire",
    "WakeUpEvent",
    "WorkerPool",
    "Workers",
    "run_blocking_steps",
    "time_queued_ns",
    "timeout_start_ns",
]

type BlockingSteps = Generator[float]
"""A generator that makes blocking server requests, and yields the seconds to wait between them."""
type ResultCallback = Callable[[object, BaseException | None], None]
"""A callback that receives the result of a worker thread's call, or its exception."""

_IDLE_TIMEOUT_S: Final = 1.0  # an idle thread exits after this time


class _WorkerState(threading.local):
    # Set only in worker threads: the time at which the current call began to wait for a free thread.
    due_ns: int | None = None


_worker_state: Final = _WorkerState()


def _unpatched_monotonic() -> float:
    """Read a clock that tests do not patch. freezegun freezes `time.monotonic` in only some threads."""
    return clock_gettime_ns(CLOCK_ID) / 1e9


def timeout_start_ns(replied_ns: int) -> int:
    """Return the time from which a reply timeout is measured.

    ``replied_ns`` is when the servers last replied to any caller.

    Time spent waiting for a worker thread counts toward the timeout only while the servers were silent.
    """
    due_ns = _worker_state.due_ns
    return now_ns() if due_ns is None else max(due_ns, replied_ns)


def time_queued_ns(replied_ns: int) -> int:
    """Return how long the current call waited for a thread while the servers were answering, in ns."""
    due_ns = _worker_state.due_ns
    return 0 if due_ns is None else max(0, replied_ns - due_ns)


def run_blocking_steps(steps: BlockingSteps) -> None:
    """Run a `BlockingSteps` generator to completion in this thread, sleeping for each delay."""
    try:
        for seconds in steps:
            time.sleep(seconds)
    finally:
        steps.close()


class WakeUpEvent(threading.Event):
    """An event that wakes a waiting acquire. It also calls ``on_set``, for acquires without a thread."""

    on_set: Callable[[], object] | None = None

    def set(self) -> None:
        super().set()
        if (on_set := self.on_set) is not None:
            on_set()

    def wait(self, timeout: float | None = None) -> bool:
        warn_if_wait_blocks_greenlets()
        return super().wait(timeout)


@dataclass(order=True)
class _ScheduledCall:
    """A scheduled call. Whoever clears ``call`` first owns the call, and either runs or cancels it."""

    due_s: float
    number: int
    due_ns: int = field(compare=False)
    call: Callable[[], None] | None = field(compare=False)


class WorkerPool:
    """A thread pool that runs calls in order of their due time. Threads are started on demand."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._changed = threading.Condition()
        self._ready: deque[_ScheduledCall] = deque()
        self._delayed: list[_ScheduledCall] = []  # a heap of delayed calls, ordered by due time
        self._sequence = itertools.count()
        self._thread_count = 0
        self._idle_count = 0

    def submit(self, call: Callable[[], object], report: ResultCallback) -> None:
        """Run a call in a worker thread, and pass its result or error to ``report``."""

        def work() -> None:
            try:
                result = call()
            except BaseException as error:
                report(None, error)
            else:
                report(result, None)

        self.schedule(work)

    def submit_steps(self, steps: BlockingSteps, report: ResultCallback) -> None:
        """Like `submit`, but for a `BlockingSteps` generator, which occupies no thread during its delays."""

        def work() -> None:
            try:
                self.schedule(work, next(steps))
            except StopIteration:
                report(None, None)
            except BaseException as error:
                report(None, error)

        self.schedule(work)

    def schedule(self, call: Callable[[], None], seconds: float = 0.0) -> _ScheduledCall:
        """Schedule a call to run in a worker thread after ``seconds``. The call must not raise."""
        scheduled = _ScheduledCall(
            _unpatched_monotonic() + seconds, next(self._sequence), now_ns() + int(seconds * 1e9), call
        )
        with self._changed:
            if seconds > 0:
                heapq.heappush(self._delayed, scheduled)
            else:
                self._ready.append(scheduled)

            try:
                self._ensure_worker()
            except RuntimeError:  # the system cannot start another thread
                if not self._thread_count:
                    scheduled.call = None
                    raise
        return scheduled

    def cancel(self, scheduled: _ScheduledCall) -> bool:
        """Cancel a scheduled call. Return False if it has already started or been cancelled."""
        with self._changed:
            was_pending = scheduled.call is not None
            scheduled.call = None
            return was_pending

    def _ensure_worker(self) -> None:
        self._changed.notify()
        if self._idle_count < max(1, len(self._ready)) and self._thread_count < self._size:
            ForegroundThread(self._worker_loop, "redbolt call").start()
            self._thread_count += 1

    def _worker_loop(self) -> None:
        error_guard = ErrorGuard("a worker thread for asyncio locks")
        while call := self._next_call():
            with error_guard:
                call()
            del call  # an idle thread must not keep the call's lock object alive

    def _next_call(self) -> Callable[[], None] | None:
        """Wait for the next call that is due. Return None if the thread should exit."""
        end_s = _unpatched_monotonic() + _IDLE_TIMEOUT_S
        with self._changed:
            while True:
                now_s = _unpatched_monotonic()
                while self._delayed and (self._delayed[0].due_s <= now_s or self._delayed[0].call is None):
                    self._ready.append(heapq.heappop(self._delayed))

                while self._ready:
                    scheduled = self._ready.popleft()
                    if (call := scheduled.call) is not None:
                        scheduled.call = None
                        _worker_state.due_ns = max(
                            scheduled.due_ns, now_ns() - int((now_s - scheduled.due_s) * 1e9)
                        )
                        if self._ready or self._delayed:
                            self._changed.notify()
                        return call

                if now_s >= end_s and not self._delayed:
                    self._thread_count -= 1
                    return None

                self._idle_count += 1
                self._changed.wait(
                    min(self._delayed[0].due_s - now_s, _IDLE_TIMEOUT_S) if self._delayed else end_s - now_s
                )
                self._idle_count -= 1


class Workers:
    """The thread pools of a database or session. Each kind of call has its own pool, to avoid starvation.

    Attributes:
        acquires: runs acquires that have just started or were woken.
        polls: runs acquires whose delay has elapsed.
    """

    def __init__(self, size: int) -> None:
        self.acquires = WorkerPool(size)
        self.polls = WorkerPool(size)
        self.queries = WorkerPool(size)
        self.releases = WorkerPool(size)


class SteppedAcquire:
    """An acquire that worker threads run step by step."""

    def __init__(
        self, workers: Workers, steps: BlockingSteps, wake: WakeUpEvent, report: ResultCallback
    ) -> None:
        self._workers = workers
        self._steps = steps
        self._wake = wake
        self._report = report
        self._mutex = threading.RLock()
        self._delayed_step: _ScheduledCall | None = None

        wake.on_set = self._skip_delay
        self._first_step = workers.acquires.schedule(self._run_step)

    def cancel_if_not_started(self) -> None:
        """Finish immediately if the acquire has not started running yet."""
        if self._workers.acquires.cancel(self._first_step):
            self._finish(None)

    def _run_step(self) -> None:
        try:
            seconds = next(self._steps)
            with self._mutex:
                self._delayed_step = self._workers.polls.schedule(self._run_step, seconds)
                if self._wake.is_set():
                    self._skip_delay()
        except StopIteration:
            self._finish(None)
        except BaseException as error:
            self._finish(error)

    def _skip_delay(self) -> None:
        with self._mutex:
            if self._delayed_step is None or not self._workers.polls.cancel(self._delayed_step):
                return
            try:
                self._workers.acquires.schedule(self._run_step)
            except RuntimeError:  # no thread can be started, but the polling pool already has one
                self._workers.polls.schedule(self._run_step)

    def _finish(self, error: BaseException | None) -> None:
        self._wake.on_set = None
        self._steps.close()
        self._report(None, error)
