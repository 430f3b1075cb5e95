"""Programs whose threads wait in the queue of a lock: forks, and interrupts during hand-offs."""

from __future__ import annotations

import faulthandler
import itertools
import random
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import redbolt
from redbolt import Lock, LockNotOwned, ReentrantLock
from tests.support.clients import SLACK, eventually
from tests.support.programs import main
from tests.support.programs.forks import child_result, fork
from tests.support.programs.interrupts import Interrupter, Scheduler, Servers, signal_senders
from tests.support.programs.lock_factories import lock_on, make_notified_lock


def in_a_child(lock_type: str, urls: list[str], engine_kind: str) -> None:
    """Threads of the parent wait in a queue. The child has its own queue, in which the lock is handed off."""
    lock = make_notified_lock(lock_type, urls, engine_kind)
    served: list[int] = []

    def use(number: int) -> None:
        lock.acquire()
        served.append(number)
        lock.release()

    def start(numbers: range) -> list[threading.Thread]:
        started = []
        for number in numbers:
            before = len(lock._wait_queue.waiters)
            thread = threading.Thread(target=use, args=(number,))
            thread.start()
            started.append(thread)
            eventually(lambda before=before: len(lock._wait_queue.waiters) > before)  # type: ignore[misc]
        return started

    threads = start(range(4))
    print("in line", flush=True)
    input()

    def child() -> bool:
        queue = lock._wait_queue
        assert not queue.waiters
        assert queue.lease is None
        assert queue.known_first is None
        assert queue.stall_checker is None
        print("forked", flush=True)
        assert lock.acquire(blocking_timeout=5 * SLACK)
        served.clear()
        child_threads = start(range(10, 13))
        assert len(queue.waiters) == 3
        lock.release()
        for thread in child_threads:
            thread.join()
        assert served == [10, 11, 12]
        redbolt.close()
        return True

    assert child_result(fork(child)) is True
    for thread in threads:
        thread.join()
    assert served == [0, 1, 2, 3]
    assert not lock._wait_queue.waiters
    redbolt.close()


class Contenders:
    """Three threads that hand a lock off to each other until they are stopped."""

    def __init__(self, make_lock: Callable[[], Lock | ReentrantLock]) -> None:
        self.errors: list[str] = []
        self.served = [0] * 3
        self._make_lock = make_lock
        self._inside: list[int] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._use, args=(i,)) for i in range(len(self.served))]
        for thread in self._threads:
            thread.start()

    def enter(self, number: int) -> None:
        """Note that a thread holds the lock, and check that no other does."""
        self._inside.append(number)
        if self._inside != [number]:
            self.errors.append(f"{self._inside} at once")

    def leave(self, number: int) -> None:
        self._inside.remove(number)

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _use(self, number: int) -> None:
        lock = self._make_lock()
        try:
            while not self._stop.is_set():
                if not lock.acquire(blocking_timeout=5 * SLACK):
                    self.errors.append(f"thread {number} was not served within {5 * SLACK} s")
                    return
                self.enter(number)
                self.leave(number)
                lock.release()
                self.served[number] += 1
        except BaseException as error:
            self.errors.append(f"thread {number}: {error!r}")


def release_what_is_left(lock: Lock | ReentrantLock, call: str, count: int) -> list[str]:
    """Release the lease that interrupt number ``count`` has left, if any. Returns the errors."""
    if lock.lease is not None:
        try:
            lock.release()
        except LockNotOwned as error:
            if call == "acquire":
                return [f"{count}: {error!r}"]
    return []


def check_nothing_is_left(lock: Lock | ReentrantLock, servers: Servers) -> list[str]:
    """Check that the queue is empty and that the servers have no token. Returns the errors."""
    errors = []
    queue = lock._wait_queue
    if queue.waiters:
        errors.append(f"{len(queue.waiters)} are left in line")
    if queue.is_held_in_process():
        errors.append("the line takes the lock for held")
    try:
        eventually(lambda: not servers.tokens(), 0.5)
    except AssertionError:
        errors.append(f"left: {sorted(servers.tokens())}")
    return errors


def interrupted(
    lock_type: str, urls: list[str], engine_kind: str, times: int, span: float, renewed: bool, call: str
) -> dict[str, Any]:
    """Interrupt ``times`` acquires or releases of the main thread while other threads hand the lock off.

    Args:
        call: the call to interrupt, "acquire" or "release".
    """
    faulthandler.dump_traceback_later(50 * SLACK, exit=True)  # not global: it would hang a forked child
    servers, scheduler, interrupter = Servers(urls), Scheduler(), Interrupter()
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    contenders = Contenders(lambda: make_notified_lock(lock_type, urls, engine_kind, renew=renewed))
    errors = contenders.errors
    senders = signal_senders(scheduler)
    interrupted_calls = held_count = 0
    lock = make_notified_lock(lock_type, urls, engine_kind, renew=renewed)
    deadline = time.monotonic() + 20 * SLACK
    for count in itertools.count():
        if (count >= times and interrupted_calls > times / 10) or errors or time.monotonic() > deadline:
            break
        returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            if call == "release":
                lock.acquire()
                when += time.monotonic() - when + random.uniform(0, span)
            interrupter.expect(when)
            next(senders)(when)
            if call == "release":
                lock.release()
            else:
                lock.acquire()
            returned = True
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            interrupter.latency()
        scheduler.wait()
        interrupted_calls += not returned
        if lock.held:
            held_count += 1
            contenders.enter(-1)
            if not lock.owned():
                errors.append(f"{count}: it claims what the servers do not have")
            contenders.leave(-1)
        elif returned and call == "acquire":
            errors.append(f"{count}: acquire has returned, but the lock is not held")
        errors += release_what_is_left(lock, call, count)

    signal.setitimer(signal.ITIMER_REAL, 0)
    contenders.stop()
    errors += check_nothing_is_left(lock, servers)
    redbolt.close()
    scheduler.close()
    servers.close()
    return {"hit": interrupted_calls, "kept": held_count, "served": contenders.served, "wrong": errors}


if __name__ == "__main__":
    main(globals())
