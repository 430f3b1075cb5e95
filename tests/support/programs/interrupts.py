"""Programs that signals interrupt at any moment while they use locks."""

from __future__ import annotations

import faulthandler
import itertools
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from queue import SimpleQueue
from typing import Any

import redis

import redbolt
from redbolt import Lock, LockError, LockNotOwned
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.deployments import release_with_retry
from tests.support.programs import main
from tests.support.programs.lock_factories import lock_on

FOREIGN = b"somebody else's"


class Scheduler:
    """Calls a function at a given time, in its own thread."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[float, Callable[[], object]] | None] = SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def call_at(self, at: float, function: Callable[[], object]) -> None:
        self._idle.clear()
        self._calls.put((at, function))

    def wait(self) -> None:
        """Wait until no call is pending."""
        self._idle.wait()

    def close(self) -> None:
        self._calls.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            at, function = call
            while (left := at - time.monotonic()) > 0:
                time.sleep(max(0.0, left - 0.0003))
            function()
            self._idle.set()


class Servers:
    """Accesses the servers without the library, and acts there as another client."""

    def __init__(self, urls: Iterable[str]) -> None:
        self._clients: list[Any] = [redis.Redis.from_url(url) for url in urls]

    def take(self, name: str) -> None:
        for client in self._clients:
            client.set(name, FOREIGN, px=60_000)

    def free(self, name: str) -> None:
        for client in self._clients:
            client.delete(name)

    def tokens(self) -> set[str]:
        """The keys that hold a token on at least one server, without those of the other client."""
        found = set()
        for client in self._clients:
            keys = client.keys()
            values = client.mget(keys) if keys else []
            found |= {
                key.decode() for key, value in zip(keys, values, strict=True) if value not in (None, FOREIGN)
            }
        return found

    def close(self) -> None:
        for client in self._clients:
            client.close()


class Interrupter:
    """Raises KeyboardInterrupt at a signal, and again every half second until `latency` is called.

    Python discards an exception that is raised in some places, such as the callback of a weak reference.
    """

    def __init__(self) -> None:
        self._moments: list[float] = []
        sys.unraisablehook = self._on_unraisable
        signal.signal(signal.SIGALRM, self._raise_interrupt)
        signal.signal(signal.SIGINT, self._raise_interrupt)

    def expect(self, when: float) -> None:
        self._moments = [when]

    def latency(self) -> float:
        """The time from the scheduled moment of the exception that was just caught until now."""
        now = time.monotonic()
        signal.setitimer(signal.ITIMER_REAL, 0)
        return now - self._moments[-2]

    def _raise_interrupt(self, number: int, frame: object) -> None:
        self._moments.append(time.monotonic() + 0.5)
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        raise KeyboardInterrupt

    @staticmethod
    def _on_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
        if unraisable.exc_type is not KeyboardInterrupt:
            sys.__unraisablehook__(unraisable)


def signal_senders(scheduler: Scheduler) -> Iterator[Callable[[float], object]]:
    """Ways to send this process an interrupt at a given time, in rotation."""
    main_thread = threading.get_ident()
    return itertools.cycle(
        [
            lambda when: signal.setitimer(signal.ITIMER_REAL, max(1e-6, when - time.monotonic())),
            lambda when: scheduler.call_at(
                when, lambda: os.kill(os.getpid(), signal.SIGINT)
            ),  # any thread may receive this signal
            lambda when: scheduler.call_at(when, lambda: signal.pthread_kill(main_thread, signal.SIGINT)),
        ]
    )


def idle_resource_counts() -> tuple[int, int]:
    """Close all connections, and return the descriptor and thread counts once they are stable."""
    redbolt.close()
    counts: list[tuple[int, int]] = []

    def is_stable() -> bool:
        counts.append((fd_count(), thread_count()))
        return len(counts) > 4 and len(set(counts[-5:])) == 1

    eventually(is_stable, 5, "descriptors and threads stay as they are")
    return counts[-1]


def check_tokens_and_release(servers: Servers, held_locks: list[Lock]) -> list[str]:
    """Check that the servers have no tokens but those of ``held_locks``, then release these. Returns the
    errors.
    """
    errors = []
    held_names = {lock.name for lock in held_locks}
    try:
        eventually(lambda: servers.tokens() <= held_names, 0.3)
    except AssertionError:
        errors += [f"{name}: a token is left" for name in servers.tokens() - held_names]
    for lock in held_locks:
        release_with_retry(lock)
    return errors


def interrupt_acquires(
    urls: list[str], engine_kind: str, times: int, span: float, contended: bool
) -> dict[str, Any]:
    """Interrupt ``times`` acquires, each at a random moment within ``span`` seconds. Return the outcomes."""
    servers, scheduler, releaser, interrupter = Servers(urls), Scheduler(), Scheduler(), Interrupter()
    assert servers.tokens() == set()
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()  # starts the watchdog, which closes the connections
    senders = signal_senders(scheduler)
    interrupted_calls, latencies = 0, []
    errors: list[str] = []
    held_locks: list[Lock] = []
    baseline = (0, 0)
    for i in range(-20, 5 * times):
        # The share of interrupts that hit an acquire depends on the machine, so continue until enough have
        # hit.
        if i >= times and interrupted_calls > times / 10:
            break
        if i == 0:
            baseline = idle_resource_counts()
        name = f"name {i}"
        lock = lock_on(urls, engine_kind, name, sleep=0.002)
        if contended:
            servers.take(name)
        returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            if contended and i % 2:
                at = random.uniform(time.monotonic(), when + 0.001)
                releaser.call_at(at, lambda name=name: servers.free(name))  # type: ignore[misc]
            interrupter.expect(when)
            next(senders)(when)
            returned = lock.acquire()
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            latencies.append(interrupter.latency())
        scheduler.wait()
        releaser.wait()
        interrupted_calls += not returned
        if lock.held:
            held_locks.append(lock)
            if not lock.owned():
                errors.append(f"{name}: it claims what the servers do not have")
        elif returned:
            errors.append(f"{name}: acquire has returned, but the lock is not held")

    errors += check_tokens_and_release(servers, held_locks)

    def is_at_baseline() -> bool:
        now = idle_resource_counts()
        grown = now[0] > baseline[0] or now[1] > baseline[1]
        assert not grown, f"{baseline} -> {now}"
        return True

    eventually(is_at_baseline, 5, "descriptors and threads are back at the baseline")
    scheduler.close()
    releaser.close()
    servers.close()
    return {"inside": interrupted_calls, "worst": max(latencies), "held": len(held_locks), "wrong": errors}


def interrupt_releases(urls: list[str], engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt releases. Each release can be repeated, and after that the key is deleted."""
    servers, interrupter = Servers(urls), Interrupter()
    interrupted_calls, latencies, errors = 0, [], []
    for i in range(5 * times):
        if i >= times and interrupted_calls > times / 10:
            break
        lock = lock_on(urls, engine_kind, f"name {i}")
        lock.acquire()
        begun = returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            interrupter.expect(when)
            signal.setitimer(signal.ITIMER_REAL, max(1e-6, when - time.monotonic()))
            begun = True
            lock.release()
            returned = True
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            latencies.append(interrupter.latency())
        interrupted_calls += begun and not returned
        if returned and lock.lease is not None:
            errors.append(f"{lock.name!r}: released, but still claimed")
        try:
            lock.release()
        except LockNotOwned as error:
            if lock.lease is not None or type(error) is not LockNotOwned:
                errors.append(f"{lock.name!r}: {error!r}")
        if lock.held:
            errors.append(f"{lock.name!r}: still claimed")
    try:
        eventually(lambda: not servers.tokens(), 0.3)
    except AssertionError:
        errors += [f"{name}: a token is left" for name in servers.tokens()]
    servers.close()
    return {"inside": interrupted_calls, "worst": max(latencies), "wrong": errors}


def terminate(urls: list[str], engine_kind: str) -> None:
    """Wait for a lock, and end by a SIGTERM handler that raises an exception."""

    def leave(number: int, frame: object) -> None:
        raise SystemExit(7)

    signal.signal(signal.SIGTERM, leave)
    lock = lock_on(urls, engine_kind, sleep=0.01)
    try:
        lock.acquire()
    finally:
        print(json.dumps({"held": lock.held}), flush=True)
    raise AssertionError("acquire has returned")


def handlers_that_return(urls: list[str], engine_kind: str) -> dict[str, Any]:
    """Use locks while a signal handler that does nothing runs a thousand times a second."""
    count = 0

    def handler(number: int, frame: object) -> None:
        nonlocal count
        count += 1

    signal.signal(signal.SIGALRM, handler)
    Servers(urls).take("taken")
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
    for i in range(100):
        with lock_on(urls, engine_kind, f"name {i}") as lock:
            assert lock.owned()
    started = time.monotonic()
    granted = lock_on(urls, engine_kind, "taken", sleep=0.01).acquire(blocking_timeout=0.2)
    took = time.monotonic() - started
    signal.setitimer(signal.ITIMER_REAL, 0)
    return {"granted": granted, "took": took, "count": count}


def handlers_that_lock(urls: list[str], engine_kind: str) -> dict[str, Any]:
    """A signal handler acquires its own lock on the same servers, whatever the interrupted code is doing."""
    count, problems, is_in_handler = 0, [], False

    def handler(number: int, frame: object) -> None:
        nonlocal count, is_in_handler
        if is_in_handler:  # a nested signal: the outer call of this handler holds the lock
            return
        is_in_handler = True
        try:
            with lock_on(urls, engine_kind, "the handler's", blocking=False) as inner:
                inner.extend(1)
            count += 1
        except LockError as error:
            problems.append(repr(error))
        is_in_handler = False

    with lock_on(urls, engine_kind, "the handler's"):
        pass  # completes all imports
    signal.signal(signal.SIGALRM, handler)
    end = time.monotonic() + 0.7
    cycles = 0
    while time.monotonic() < end:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 5e-4))
        with lock_on(urls, engine_kind, "name") as lock:
            lock.extend(1)
        cycles += 1
    signal.setitimer(signal.ITIMER_REAL, 0)
    return {"count": count, "cycles": cycles, "problems": problems}


if __name__ == "__main__":
    faulthandler.dump_traceback_later(15 * SLACK, exit=True)
    main(globals())
