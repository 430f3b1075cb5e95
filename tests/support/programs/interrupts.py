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
from tests.support.programs import main
from tests.support.programs.places import lock_on
from tests.support.waiting import let_go

FOREIGN = b"somebody else's"


class Bell:
    """Calls a function at a given time, in its own thread."""

    def __init__(self) -> None:
        self._orders: SimpleQueue[tuple[float, Callable[[], object]] | None] = SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def ring(self, at: float, what: Callable[[], object]) -> None:
        self._idle.clear()
        self._orders.put((at, what))

    def wait(self) -> None:
        """Wait until no call is pending."""
        self._idle.wait()

    def close(self) -> None:
        self._orders.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (order := self._orders.get()) is not None:
            at, what = order
            while (left := at - time.monotonic()) > 0:
                time.sleep(max(0.0, left - 0.0003))
            what()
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


class Strikes:
    """Raises KeyboardInterrupt at a signal, and again every half second until `latency` is called.

    Python discards an exception that is raised in some places, such as the callback of a weak reference.
    """

    def __init__(self) -> None:
        self._moments: list[float] = []
        sys.unraisablehook = self._dropped
        signal.signal(signal.SIGALRM, self._cancel_block)
        signal.signal(signal.SIGINT, self._cancel_block)

    def expect(self, when: float) -> None:
        self._moments = [when]

    def latency(self) -> float:
        """The time from the scheduled moment of the exception that was just caught until now."""
        now = time.monotonic()
        signal.setitimer(signal.ITIMER_REAL, 0)
        return now - self._moments[-2]

    def _cancel_block(self, number: int, frame: object) -> None:
        self._moments.append(time.monotonic() + 0.5)
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        raise KeyboardInterrupt

    @staticmethod
    def _dropped(what: sys.UnraisableHookArgs) -> None:
        if what.exc_type is not KeyboardInterrupt:
            sys.__unraisablehook__(what)


def shots(bell: Bell) -> Iterator[Callable[[float], object]]:
    """Ways to send this process an interrupt at a given time, in rotation."""
    main_thread = threading.get_ident()
    return itertools.cycle(
        [
            lambda when: signal.setitimer(signal.ITIMER_REAL, max(1e-6, when - time.monotonic())),
            lambda when: bell.ring(
                when, lambda: os.kill(os.getpid(), signal.SIGINT)
            ),  # any thread may receive it
            lambda when: bell.ring(when, lambda: signal.pthread_kill(main_thread, signal.SIGINT)),
        ]
    )


def at_rest() -> tuple[int, int]:
    """The number of descriptors and threads without connections, once it is stable."""
    redbolt.close()
    counts: list[tuple[int, int]] = []

    def steady() -> bool:
        counts.append((fd_count(), thread_count()))
        return len(counts) > 4 and len(set(counts[-5:])) == 1

    eventually(steady, 5, "descriptors and threads stay as they are")
    return counts[-1]


def check_tokens_and_release(servers: Servers, kept: list[Lock]) -> list[str]:
    """Check that the servers have no tokens but those of ``kept``, then release these. Returns the errors."""
    wrong = []
    mine = {lock.name for lock in kept}
    try:
        eventually(lambda: servers.tokens() <= mine, 0.3)
    except AssertionError:
        wrong += [f"{name}: a token is left" for name in servers.tokens() - mine]
    for lock in kept:
        let_go(lock)
    return wrong


def interrupt_acquires(
    urls: list[str], engine_kind: str, times: int, span: float, contended: bool
) -> dict[str, Any]:
    """Interrupt that many acquires, each at a random moment within ``span`` seconds. Returns the outcomes."""
    servers, bell, releaser, strikes = Servers(urls), Bell(), Bell(), Strikes()
    assert servers.tokens() == set()
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()  # starts the watchdog, which closes the connections
    shot = shots(bell)
    inside, latencies = 0, []
    wrong: list[str] = []
    kept: list[Lock] = []
    baseline = (0, 0)
    for i in range(-20, 5 * times):
        if i >= times and inside > times / 10:  # it depends on the machine how many interrupts hit an acquire
            break
        if i == 0:
            baseline = at_rest()
        name = f"name {i}"
        lock = lock_on(urls, engine_kind, name, sleep=0.002)
        if contended:
            servers.take(name)
        returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            if contended and i % 2:
                at = random.uniform(time.monotonic(), when + 0.001)
                releaser.ring(at, lambda name=name: servers.free(name))  # type: ignore[misc]
            strikes.expect(when)
            next(shot)(when)
            returned = lock.acquire()
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            latencies.append(strikes.latency())
        bell.wait()
        releaser.wait()
        inside += not returned
        if lock.held:
            kept.append(lock)
            if not lock.owned():
                wrong.append(f"{name}: it claims what the servers do not have")
        elif returned:
            wrong.append(f"{name}: acquire has returned, but the lock is not held")

    wrong += check_tokens_and_release(servers, kept)

    def settled() -> bool:
        now = at_rest()
        grown = now[0] > baseline[0] or now[1] > baseline[1]
        assert not grown, f"{baseline} -> {now}"
        return True

    eventually(settled, 5, "descriptors and threads are back at the baseline")
    bell.close()
    releaser.close()
    servers.close()
    return {"inside": inside, "worst": max(latencies), "held": len(kept), "wrong": wrong}


def interrupt_releases(urls: list[str], engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt releases. Each release can be repeated, and after that the key is deleted."""
    servers, strikes = Servers(urls), Strikes()
    inside, latencies, wrong = 0, [], []
    for i in range(5 * times):
        if i >= times and inside > times / 10:
            break
        lock = lock_on(urls, engine_kind, f"name {i}")
        lock.acquire()
        begun = returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            strikes.expect(when)
            signal.setitimer(signal.ITIMER_REAL, max(1e-6, when - time.monotonic()))
            begun = True
            lock.release()
            returned = True
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            latencies.append(strikes.latency())
        inside += begun and not returned
        if returned and lock.lease is not None:
            wrong.append(f"{lock.name!r}: released, but still claimed")
        try:
            lock.release()
        except LockNotOwned as error:
            if lock.lease is not None or type(error) is not LockNotOwned:
                wrong.append(f"{lock.name!r}: {error!r}")
        if lock.held:
            wrong.append(f"{lock.name!r}: still claimed")
    try:
        eventually(lambda: not servers.tokens(), 0.3)
    except AssertionError:
        wrong += [f"{name}: a token is left" for name in servers.tokens()]
    servers.close()
    return {"inside": inside, "worst": max(latencies), "wrong": wrong}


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
    count, problems, inside = 0, [], False

    def handler(number: int, frame: object) -> None:
        nonlocal count, inside
        if inside:  # this handler was itself interrupted, and holds the lock
            return
        inside = True
        try:
            with lock_on(urls, engine_kind, "the handler's", blocking=False) as inner:
                inner.extend(1)
            count += 1
        except LockError as error:
            problems.append(repr(error))
        inside = False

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
