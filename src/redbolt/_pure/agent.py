"""The agent: the one background thread of a process. It does the work that no request waits for.

It sleeps until the earliest time that a job has set, or until a descriptor is ready. It ends after a second
without work and without spare connections, and is started again when there is work. It is a real thread, also
beside greenlets, and a daemon: it never keeps the interpreter from ending.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from typing import Final, Protocol

from redbolt._base import clock, greenlets, process
from redbolt._base.background import Background, RealThread, real_lock, usable_wait
from redbolt._base.clock import NEVER
from redbolt._base.log import Survivor
from redbolt._base.pipe import Pipe
from redbolt._base.system import register_at_fork, select

__all__ = ["AGENT", "Agent", "Job"]

_REST_NS: Final = 1_000_000_000  # it ends after this time without work
_PAUSE_S = 0.1  # pause after an error, so that it does not repeat at once
_FORK_S = 0.1  # longest wait of a fork for the end of the thread


class Job(Protocol):
    """Work that the agent does."""

    due_ns: int
    """When `do_work` has to run next; NEVER if nothing is outstanding."""
    surplus_ns: int
    """When to close unused connections; NEVER if there are none. A fork or `hurry` does so at once."""
    descriptors: dict[int, int]
    """Descriptors and events for which `do_work` has to run earlier."""

    def do_work(self) -> None:
        """Do what can be done now, and set the next time and the descriptors."""

    def is_idle(self) -> bool:
        """Whether nothing is left to do except closing unused connections."""

    def close_unused(self) -> None:
        """Close unused connections, because the agent is about to end."""

    def drop_stolen(self) -> None:
        """Drop the connections whose descriptors the program has closed."""


class Agent:
    """The background thread. `AGENT` is the only instance."""

    def __init__(self) -> None:
        self._on_offset_set = False
        self.refusal = ""  # why no lock can be acquired in this process
        self.reset()

    def reset(self) -> None:
        """Reset to the state without a thread."""
        self.wake_ns = NEVER  # when it next wakes by itself; 0 while it works
        self.missing = ""  # why no thread could be started
        self._pipe = Pipe()
        self._survivor = Survivor("the agent")
        self._only_one = real_lock()  # held by the thread as long as it runs
        self._jobs: dict[Job, None] = {}
        self.ident = 0  # id of the thread, once it runs
        self._started: RealThread | None = None  # the last one started; if two start at once, one ends
        self._thread: RealThread | None = None  # the last thread that acquired `_only_one`
        self._ready: set[int] = set()  # descriptors with events
        self._called = False  # `due` was called since the last check whether the thread may end
        self._hurried = False  # it ends as soon as nothing is left to do
        self._rest_ns = NEVER  # when it ends if no work comes

    def after_fork(self) -> None:
        """Reset the agent in a forked child, which does not have the thread."""
        self._pipe.close()
        self.reset()

    def after_patch(self) -> None:
        """Refuse further attempts if the thread runs: it and greenlets cannot wait for each other."""
        if (library := process.patched_by()) and self._only_one.locked():
            self.refusal = (
                f"{library} has patched threads after locks of the pure engine were used; it has to"
                " patch first"
            )

    def due(self, job: Job, when_ns: int) -> None:
        """Have a job run at ``when_ns`` or earlier."""
        if when_ns < job.due_ns:
            job.due_ns = when_ns
        self.wake_by(job, when_ns)

    def wake_by(self, job: Job, when_ns: int) -> None:
        """Have the thread look at a job at ``when_ns`` or earlier. The job itself says that it is due."""
        self._jobs[job] = None
        self._called = True
        if when_ns < self.wake_ns:
            self.wake()

    def tidy_by(self, job: Job, when_ns: int) -> None:
        """Have a job close unused connections at ``when_ns`` or earlier."""
        job.surplus_ns = min(job.surplus_ns, when_ns)
        self._jobs[job] = None
        if when_ns < self.wake_ns:
            self.wake()

    def wake(self) -> None:
        """Wake the thread. Start it if it does not run."""
        if self._only_one.locked() or self._start():
            self._pipe.wake()

    def _start(self) -> bool:
        if sys.is_finalizing():
            return False  # called by a finalizer at the very end: the thread would never begin
        if process.is_subinterpreter():
            return False  # a thread that outlives its subinterpreter is fatal to the process
        if not self._on_offset_set:
            self._on_offset_set = True
            clock.on_offset(self._on_offset)
        is_beside_greenlets = bool(process.patched_by())
        try:
            # A side thread begins only when it gets the GIL. Until then, no second one must be started.
            if is_beside_greenlets and not self._only_one.acquire(blocking=False):
                return True
            background = Background(self._work if is_beside_greenlets else self._run, "redbolt-agent")
            background.start()
        except RuntimeError as error:  # at the end of the interpreter, or if the system allows no more
            if is_beside_greenlets:
                self._only_one.release()
            self.missing = str(error)
            return False

        self.missing = ""
        self._started = background.thread
        return True

    def _on_offset(self, offset_ns: int) -> None:
        if self._only_one.locked():
            self.wake()

    # ---- ending ----

    def hurry(self) -> None:
        """Have the thread end as soon as nothing is left to do."""
        self._hurried = True
        if self._only_one.locked():
            self.wake()

    def before_fork(self) -> None:
        """End the thread if nothing is left to do: Python warns about forks in programs with threads."""
        threads = {thread for thread in (self._started, self._thread) if thread is not None}
        if threading.current_thread() in threads or not (self._hurried or self._all_rest()):
            return
        if threads:
            self.hurry()
        end = time.monotonic() + _FORK_S
        while any(map(_is_there, threads)) and time.monotonic() < end:
            time.sleep(0.0001)

    def _all_rest(self) -> bool:
        return all(job.is_idle() for job in list(self._jobs))

    def _ends(self) -> bool:
        """Whether the thread ends now. If not, `_rest_ns` is the time until which it waits for work."""
        now = clock.now_ns()
        if self._called and not self._hurried:
            self._called = False
            self._rest_ns = now + _REST_NS
        if not self._all_rest():
            self._rest_ns = now + _REST_NS
            return False
        if not self._hurried and now < self._rest_ns:
            return False
        if not self._hurried and any(job.surplus_ns != NEVER for job in list(self._jobs)):
            self._rest_ns = now + _REST_NS
            return False
        for job in list(self._jobs):
            job.close_unused()
        if not self._all_rest():  # connections are read to their end first
            return False
        for job in list(self._jobs):  # the agent must not keep jobs alive
            self._jobs.pop(job, None)
            if not (job.is_idle() and job.surplus_ns == NEVER):  # another thread has added work meanwhile
                self._jobs[job] = None
        self.wake_ns = NEVER
        self.ident = 0
        self._hurried = False
        self._only_one.release()  # from here on, `wake` starts another thread
        if not self._all_rest() and self._only_one.acquire(blocking=False):  # work was added just before
            self.ident = threading.get_ident()
            return False
        return True

    # ---- working ----

    def _run(self) -> None:
        if self._only_one.acquire(blocking=False):
            self._thread = threading.current_thread()
            self._work()

    def _work(self) -> None:
        """The life of the thread. `_only_one` is held."""
        self._survivor = Survivor("the agent")
        self.ident = threading.get_ident()
        self._called = True
        generation = process.generation
        while generation == process.generation:
            try:
                reader = self._check_pipe()
                self._run_once()
                if self._ends():
                    return
                self._sleep(reader)
            except BaseException as error:
                self._survivor.note(error)
                time.sleep(_PAUSE_S)

    def _check_pipe(self) -> int:
        """Return the descriptor for `wake`. If the program has closed it, others may be closed, too."""
        if self._pipe and not self._pipe.is_ours():
            self._ready.clear()
            for job in list(self._jobs):
                job.drop_stolen()
        return self._pipe.open()

    def _run_once(self) -> None:
        self.wake_ns = 0
        now = clock.now_ns()
        for job in list(self._jobs):
            if min(job.due_ns, job.surplus_ns) <= now or not self._ready.isdisjoint(job.descriptors):
                job.due_ns = job.surplus_ns = NEVER
                job.descriptors = {}
                try:
                    job.do_work()
                except BaseException as error:
                    self._survivor.note(error)
                    job.due_ns = min(job.due_ns, clock.now_ns() + int(_PAUSE_S * 1e9))
            if _is_quiet(job):  # it may be so since before its first run
                self._jobs.pop(job, None)
                if not _is_quiet(job):  # another thread has added work meanwhile
                    self._jobs[job] = None

    def stand_in(self) -> None:
        """Do the due work in the calling thread, if no thread can be started."""
        if self.missing and self._only_one.acquire(blocking=False):
            try:
                self._ready.clear()
                self._run_once()
            finally:
                self.wake_ns = NEVER
                self._only_one.release()

    def _sleep(self, reader: int) -> None:
        poll = greenlets.blocking_poll()
        poll.register(reader, select.POLLIN)
        for job in list(self._jobs):
            for fd, events in job.descriptors.items():
                poll.register(fd, events)
        self.wake_ns = min(self._next_due(), self._rest_ns)  # work for a later time need not wake it
        next_ns = min(self._next_due(), self._rest_ns)  # again: while `wake_ns` was 0, `due` woke no thread
        timeout = max(0, -((clock.now_ns() - next_ns) // 1_000_000))
        timeout = round(1000 * usable_wait(min(timeout, _REST_NS // 1_000_000) / 1000))
        self._ready = {fd for fd, _ in poll.poll(timeout)}
        if reader in self._ready and self._pipe.is_ours():
            self._pipe.drain()

    def _next_due(self) -> int:
        return min([min(job.due_ns, job.surplus_ns) for job in list(self._jobs)], default=NEVER)


def _is_quiet(job: Job) -> bool:
    return job.due_ns == job.surplus_ns == NEVER and not job.descriptors


def _is_there(thread: RealThread) -> bool:
    """Whether the thread still runs, for Python or for the operating system."""
    return thread.is_alive() or os.path.exists(f"/proc/self/task/{thread.native_id}")


AGENT = Agent()
process.on_fork(AGENT.after_fork)
process.on_patch(AGENT.after_patch)
register_at_fork(before=AGENT.before_fork)
