"""The watchdog: a single background thread per process, for work that no request waits for.

The thread sleeps until the next job is due or a descriptor is ready. It exits after one second with no work
and no spare connections, and is restarted on demand. It is an OS thread even when greenlets are in use. It is
also a daemon thread, so it never blocks interpreter shutdown.

Counterparts: _core/watchdog.pxi.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from typing import Final, Protocol

from redbolt._base import clock, greenlets, process
from redbolt._base.background import (
    BackgroundThread,
    RealThread,
    current_thread,
    max_blocking_time,
    real_lock,
)
from redbolt._base.clock import NEVER
from redbolt._base.log import ErrorGuard
from redbolt._base.pipe import Pipe
from redbolt._base.system import register_at_fork, select

__all__ = ["WATCHDOG", "Job", "Watchdog"]

_IDLE_TIMEOUT_NS: Final = 1_000_000_000  # the thread exits after being idle for this long
_ERROR_BACKOFF_S = 0.1  # the backoff after an error, which prevents a busy loop
_FORK_TIMEOUT_S = 0.1  # how long a fork waits for the thread to exit


class Job(Protocol):
    """Work that the watchdog performs."""

    due_ns: int
    """When `do_work` has to run next; NEVER if nothing is outstanding."""
    surplus_due_ns: int
    """When to close unused connections, or NEVER if there are none. A fork or `request_exit` closes them at
    once.
    """
    descriptors: dict[int, int]
    """The descriptors and poll events that trigger `do_work` before `due_ns`."""

    def do_work(self) -> None:
        """Do the work that is ready, then update `due_ns` and `descriptors`."""

    def is_idle(self) -> bool:
        """Return whether nothing is left to do except closing unused connections."""

    def close_unused(self) -> None:
        """Close unused connections, because the watchdog is about to exit."""

    def drop_closed_sockets(self) -> None:
        """Discard the connections whose file descriptors the application has closed."""


class Watchdog:
    """The background thread. `WATCHDOG` is the only instance."""

    def __init__(self) -> None:
        self._has_offset_hook = False
        self.setup_error = ""  # if set, every acquire attempt raises a SetupError with this message
        self.reset()

    def reset(self) -> None:
        """Reset the watchdog to its initial state, in which no thread is running."""
        self.wake_ns = NEVER  # the thread's next scheduled wake-up; 0 while it is working
        self.start_error = ""  # the error message if the watchdog thread could not be started
        self._pipe = Pipe()
        self._error_guard = ErrorGuard("the watchdog")
        self._run_lock = real_lock()  # held by the thread as long as it runs
        self._jobs: dict[Job, None] = {}
        self.ident = 0  # the watchdog thread's id, or 0 while it is not running
        # The most recently started thread; if two start concurrently, one of them exits.
        self._last_started: RealThread | None = None
        self._thread: RealThread | None = None  # the last thread that acquired `_run_lock`
        self._ready: set[int] = set()  # the descriptors that the last poll reported as ready
        self._has_new_work = False  # work was scheduled since the thread last checked whether to exit
        self._exits_when_idle = False  # the thread exits as soon as it runs out of work
        self._idle_deadline_ns = NEVER  # when the thread exits unless new work arrives

    def after_fork(self) -> None:
        """Reset the watchdog in a forked child, which does not have the thread."""
        self._pipe.close()
        self.reset()

    def after_patch(self) -> None:
        """Make further acquires fail if the watchdog thread was started before monkey patching, because such
        a thread cannot synchronize with greenlets.
        """
        if (library := process.patched_by()) and self._run_lock.locked():
            self.setup_error = (
                f"{library} has patched threads after locks of the pure engine were used; apply the monkey"
                " patch before using any lock"
            )

    def schedule(self, job: Job, when_ns: int) -> None:
        """Have a job run at ``when_ns`` or earlier."""
        if when_ns < job.due_ns:
            job.due_ns = when_ns
        self.wake_by(job, when_ns)

    def wake_by(self, job: Job, when_ns: int) -> None:
        """Make the thread check a job no later than ``when_ns``, without changing the job's due time."""
        self._jobs[job] = None
        self._has_new_work = True
        if when_ns < self.wake_ns:
            self.wake()

    def schedule_surplus_close(self, job: Job, when_ns: int) -> None:
        """Have a job close unused connections at ``when_ns`` or earlier."""
        job.surplus_due_ns = min(job.surplus_due_ns, when_ns)
        self._jobs[job] = None
        if when_ns < self.wake_ns:
            self.wake()

    def wake(self) -> None:
        """Wake the watchdog thread, starting it if necessary."""
        if self._run_lock.locked() or self._start():
            self._pipe.wake()

    def _start(self) -> bool:
        if sys.is_finalizing():
            return False  # a thread started by a finalizer during shutdown would never run
        if process.is_subinterpreter():
            return False  # a thread that outlives its subinterpreter is fatal to the process
        if not self._has_offset_hook:
            self._has_offset_hook = True
            clock.on_offset(self._on_clock_offset)
        is_patched = bool(process.patched_by())
        try:
            # The new OS thread runs only once it gets the GIL. Take the mutex now, so that no second thread
            # is started before then.
            if is_patched and not self._run_lock.acquire(blocking=False):
                return True
            self._exits_when_idle = False  # `request_exit` may have been called while no thread was running
            background = BackgroundThread(self._run_loop if is_patched else self._run, "redbolt-agent")
            background.start()
        except RuntimeError as error:  # the interpreter is shutting down, or the thread limit is reached
            if is_patched:
                self._run_lock.release()
            self.start_error = str(error)
            return False

        self.start_error = ""
        self._last_started = background.thread
        return True

    def _on_clock_offset(self, offset_ns: int) -> None:
        if self._run_lock.locked():
            self.wake()

    # ---- ending ----

    def request_exit(self) -> None:
        """Have the thread end as soon as nothing is left to do."""
        self._exits_when_idle = True
        if self._run_lock.locked():
            self.wake()

    def before_fork(self) -> None:
        """End the thread if nothing is left to do: Python warns about forks in programs with threads."""
        threads = {thread for thread in (self._last_started, self._thread) if thread is not None}
        if current_thread() in threads or not (self._exits_when_idle or self._are_jobs_idle()):
            return
        if threads:
            self.request_exit()
        end = time.monotonic() + _FORK_TIMEOUT_S
        while any(map(_is_alive, threads)) and time.monotonic() < end:
            time.sleep(0.0001)

    def _are_jobs_idle(self) -> bool:
        return all(job.is_idle() for job in list(self._jobs))

    def _try_exit(self) -> bool:
        """Return whether the thread should exit now. If not, it waits for work until `_idle_deadline_ns`."""
        now = clock.now_ns()
        # `clock.set_offset_ns` may have set the clock back since the deadline was computed.
        self._idle_deadline_ns = min(self._idle_deadline_ns, now + _IDLE_TIMEOUT_NS)
        if self._has_new_work and not self._exits_when_idle:
            self._has_new_work = False
            self._idle_deadline_ns = now + _IDLE_TIMEOUT_NS
        if not self._are_jobs_idle():
            self._idle_deadline_ns = now + _IDLE_TIMEOUT_NS
            return False
        if not self._exits_when_idle and now < self._idle_deadline_ns:
            return False
        if not self._exits_when_idle and any(job.surplus_due_ns != NEVER for job in list(self._jobs)):
            self._idle_deadline_ns = now + _IDLE_TIMEOUT_NS
            return False
        for job in list(self._jobs):
            job.close_unused()
        # Connections that are being closed must be read to EOF before the thread exits.
        if not self._are_jobs_idle():
            return False
        # Drop the references to idle jobs, so that they can be garbage collected.
        for job in list(self._jobs):
            self._jobs.pop(job, None)
            if not (job.is_idle() and job.surplus_due_ns == NEVER):  # another thread has added work meanwhile
                self._jobs[job] = None
        self.wake_ns = NEVER
        self.ident = 0
        self._exits_when_idle = False
        self._run_lock.release()  # from here on, `wake` starts another thread
        # Work may have been added just before the mutex was released.
        if not self._are_jobs_idle() and self._run_lock.acquire(blocking=False):
            self.ident = threading.get_ident()
            return False
        return True

    # ---- working ----

    def _run(self) -> None:
        if self._run_lock.acquire(blocking=False):
            self._thread = current_thread()
            self._run_loop()

    def _run_loop(self) -> None:
        """Run the thread's main loop. The caller holds `_run_lock`."""
        self._error_guard = ErrorGuard("the watchdog")
        self.ident = threading.get_ident()
        self._has_new_work = True
        generation = process.generation
        while generation == process.generation:
            try:
                reader = self._check_pipe()
                self._run_once()
                if self._try_exit():
                    return
                self._sleep(reader)
            except BaseException as error:
                self._error_guard.log(error)
                time.sleep(_ERROR_BACKOFF_S)

    def _check_pipe(self) -> int:
        """Return the wake-up pipe's descriptor. If the application has closed the pipe, also check the
        connections' descriptors.
        """
        if self._pipe and not self._pipe.is_intact():
            self._ready.clear()
            for job in list(self._jobs):
                job.drop_closed_sockets()
        return self._pipe.open()

    def _run_once(self) -> None:
        self.wake_ns = 0
        now = clock.now_ns()
        for job in list(self._jobs):
            if min(job.due_ns, job.surplus_due_ns) <= now or not self._ready.isdisjoint(job.descriptors):
                job.due_ns = job.surplus_due_ns = NEVER
                job.descriptors = {}
                try:
                    job.do_work()
                except BaseException as error:
                    self._error_guard.log(error)
                    job.due_ns = min(job.due_ns, clock.now_ns() + int(_ERROR_BACKOFF_S * 1e9))
            # Drop a job that has nothing scheduled, even if it has never run.
            if _is_unscheduled(job):
                self._jobs.pop(job, None)
                if not _is_unscheduled(job):  # another thread has added work meanwhile
                    self._jobs[job] = None

    def run_inline(self) -> None:
        """Run the due jobs in the calling thread, if the watchdog thread could not be started."""
        if self.start_error and self._run_lock.acquire(blocking=False):
            try:
                self._ready.clear()
                self._run_once()
            finally:
                self.wake_ns = NEVER
                self._run_lock.release()

    def _sleep(self, reader: int) -> None:
        poll = greenlets.blocking_poll()
        poll.register(reader, select.POLLIN)
        for job in list(self._jobs):
            for fd, events in job.descriptors.items():
                poll.register(fd, events)
        # Work that is due after this time does not need to wake the thread.
        self.wake_ns = min(self._next_due(), self._idle_deadline_ns)
        # Recompute, because `schedule` did not wake the thread while `wake_ns` was 0.
        next_ns = min(self._next_due(), self._idle_deadline_ns)
        timeout = max(0, -((clock.now_ns() - next_ns) // 1_000_000))
        timeout = round(1000 * max_blocking_time(min(timeout, _IDLE_TIMEOUT_NS // 1_000_000) / 1000))
        self._ready = {fd for fd, _ in poll.poll(timeout)}
        if reader in self._ready and self._pipe.is_intact():
            self._pipe.drain()

    def _next_due(self) -> int:
        return min([min(job.due_ns, job.surplus_due_ns) for job in list(self._jobs)], default=NEVER)


def _is_unscheduled(job: Job) -> bool:
    return job.due_ns == job.surplus_due_ns == NEVER and not job.descriptors


def _is_alive(thread: RealThread) -> bool:
    """Return whether Python or the operating system still considers the thread alive."""
    return thread.is_alive() or os.path.exists(f"/proc/self/task/{thread.native_id}")


WATCHDOG = Watchdog()
process.on_fork(WATCHDOG.after_fork)
process.on_patch(WATCHDOG.after_patch)
register_at_fork(before=WATCHDOG.before_fork)
