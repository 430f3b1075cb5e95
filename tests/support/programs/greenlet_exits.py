"""Programs under gevent or eventlet that exit while a real thread of the library waits in its hub."""

from __future__ import annotations

import atexit
import ctypes
import os
import posix
import select
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from tests.support.clients import SLACK, eventually
from tests.support.programs import main
from tests.support.programs.greenlets import custom_client


class SlowToFinalize:
    """Simulates the slow finalization of a large application. Meanwhile the test wakes the
    library's threads.

    The finalizer prints the state of the threads with these CPU clocks, because a thread can be terminated
    without crashing the process.
    """

    def __init__(self, usleep: Any, clocks: list[int]) -> None:
        self._calls = posix.write, posix.read, time.clock_gettime, usleep  # the globals may be gone by then
        self._clocks = clocks

    def __del__(self) -> None:
        write, read, cpu_time, usleep = self._calls
        try:
            before = sum(map(cpu_time, self._clocks))
            write(1, b"finalizing\n")
            read(0, 1)
            usleep(200_000)
            write(1, b"halted" if sum(map(cpu_time, self._clocks)) < before + 0.005 else b"running")
        except OSError:  # a thread's CPU clock is invalid once the thread has ended
            write(1, b"ended")


class AfterHalting:
    """An exit handler that calls ``function`` after the library has halted its threads.

    Register it after importing the library: `atexit` frees the handlers in the order of their registration.
    """

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        self._function()


def threads_in_hubs() -> list[int]:
    """The identifiers of the other real threads that wait in a hub."""

    def is_hub(frame: FrameType) -> bool:
        return any(part in frame.f_code.co_filename for part in ("gevent/hub.py", "eventlet/hubs/"))

    return [thread for thread, frame in sys._current_frames().items() if is_hub(frame)]


def clocks_of_threads_in_greenlets(threads: list[int]) -> list[int]:
    """The CPU clocks of those ``threads`` that have neither ended nor returned to their main greenlet."""

    def is_main_greenlet(frame: FrameType) -> bool:
        return any(each.f_code.co_name == "run_haltable" for each, _ in traceback.walk_stack(frame))

    return [
        time.pthread_getcpuclockid(thread)
        for thread, frame in sys._current_frames().items()
        if thread in threads and not is_main_greenlet(frame)
    ]


def exit_while_holding(url: str, hubs: int, closes: bool, custom_connect: bool = False) -> None:
    """Hold a lock until an input line arrives, and exit as soon as ``hubs`` threads wait in their hubs."""
    waiting: list[int] = []
    clocks: list[int] = []
    assert "redbolt" not in sys.modules
    atexit.register(lambda: waiting.extend(threads_in_hubs()))  # runs after the library's exit handlers
    import redbolt

    # A thread can leave its hub until it is halted, and may then end safely.
    atexit.register(AfterHalting(lambda: clocks.extend(clocks_of_threads_in_greenlets(waiting))))

    # `time.sleep` is patched, and Python 3.15 refuses to wait for a lock during finalization.
    usleep = ctypes.CDLL(None).usleep
    options = {} if url.startswith(("postgresql", "mysql")) else {"renew": True}
    lock = redbolt.connect(custom_client(url) if custom_connect else url).lock(
        "invoice", 3 * SLACK, **options
    )
    assert lock.acquire()
    print("holding", flush=True)
    select.select([sys.stdin], [], [])
    posix.read(0, 1)

    eventually(lambda: len(threads_in_hubs()) >= hubs)
    if closes:
        redbolt.close()
    sys.modules["application"] = SlowToFinalize(usleep, clocks)  # type: ignore[assignment]
    sys.modules["application's lock"] = lock


def short_programs(url: str, runs: int) -> list[int] | None:
    """The exit codes of forked children that use one lock, and then finalize the interpreter."""
    import redbolt

    codes: list[int] = []
    for run in range(runs):
        if not (child := os.fork()):
            with redbolt.Lock(url, f"job:{run}"):
                pass
            if run % 2:
                redbolt.close()
            return None
        codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return codes


def locks_in_last_handler(url: str) -> None:
    """Hold a lock in the last atexit handler for longer than its TTL, which needs the background threads."""

    def handler() -> None:
        with redbolt.Lock(url, "invoice", 2 * SLACK, renew=True) as lock:
            print("holding", flush=True)
            posix.read(0, 1)
            print(lock.owned())

    assert "redbolt" not in sys.modules
    atexit.register(handler)
    import redbolt

    with redbolt.Lock(url, "first"):
        eventually(threads_in_hubs)


def exit_with_stuck_thread() -> None:
    """Exit while a greenlet of a background thread is blocked in C. Write the delay, in seconds."""
    from redbolt._base.background import BackgroundThread, real_lock, start_helper_thread

    stuck = real_lock()

    def work() -> None:
        start_helper_thread(lambda: stuck.acquire() and stuck.acquire(), "stuck")
        threading.Event().wait(3600)

    class Stopwatch:
        def __del__(self, now: Any = time.monotonic, write: Any = posix.write) -> None:
            write(1, b"%f" % (now() - self.began))

        began = 0.0

    BackgroundThread(work, "background").start()
    eventually(stuck.locked)
    Stopwatch.began = time.monotonic()
    sys.modules["application"] = Stopwatch()  # type: ignore[assignment]


if __name__ == "__main__":
    main(
        {
            each.__name__: each
            for each in (exit_while_holding, short_programs, locks_in_last_handler, exit_with_stuck_thread)
        }
    )
