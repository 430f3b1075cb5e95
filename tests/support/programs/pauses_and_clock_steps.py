"""Programs that are stopped for a while, or whose wall clock is set."""

from __future__ import annotations

import ctypes
import json
import mmap
import struct
import threading
import time
from typing import Any

import redbolt
from redbolt import LockLost
from redbolt._base.clock import now_ns
from tests.support.clients import SLACK, eventually
from tests.support.programs import main
from tests.support.programs.lease_checks import check_held
from tests.support.programs.lock_factories import lock_on
from tests.support.timing_checks import timing_check


def hold(urls: list[str], engine_kind: str, timeout: float) -> None:
    """Acquire the lock and keep it renewed."""
    lock = lock_on(urls, engine_kind, timeout=timeout, renew=True, node_timeout=2 * SLACK)
    assert lock.acquire()
    assert lock.lease is not None
    renewal: Any = lock.lease.renewal
    eventually(lambda: renewal.renewed)
    print("held", flush=True)
    input()


def pause_beyond_lease(urls: list[str], engine_kind: str, lease: float, rounds: int, hog: bool) -> None:
    """Hold the lock until the whole process has been stopped for longer than a lease. Report the state of the
    lock right after that, and how late the notifications were. With ``hog``, the process stops itself in a
    call that keeps the GIL.
    """
    usleep = ctypes.PyDLL(None).usleep
    for _ in range(rounds):
        notified_ns: dict[str, int] = {}
        called, woken = threading.Event(), threading.Event()

        def on_lost(lease: Any, reason: str, notified_ns: Any = notified_ns, called: Any = called) -> None:
            notified_ns["on_lost"] = now_ns()
            called.set()

        lock = lock_on(urls, engine_kind, timeout=lease, renew=True, node_timeout=2 * SLACK, on_lost=on_lost)
        assert lock.acquire()
        assert lock.lease is not None
        own_lease, lost = lock.lease, lock.lost

        def wait(lost: Any = lost, notified_ns: Any = notified_ns, woken: Any = woken) -> None:
            lost.wait()
            notified_ns["wait"] = now_ns()
            woken.set()

        threading.Thread(target=wait, daemon=True).start()
        renewal: Any = own_lease.renewal
        eventually(lambda renewal=renewal: renewal.renewed)  # type: ignore[misc]
        print(own_lease.token.decode(), flush=True)
        if hog:
            input()
        before = now_ns()
        while True:
            if hog:
                usleep(int(3 * lease * 1e6))
            else:
                time.sleep(0.001)
            first = now_ns()
            if first - before > lease * 1e9:
                break
            before = first
        held, is_set, left, renewed = lock.held, lost.is_set(), lock.left(), renewal.renewed
        assert called.wait(5 * SLACK)
        assert woken.wait(5 * SLACK)
        delays = {name: (when - first) / 1e9 for name, when in notified_ns.items()}
        print(
            json.dumps({"held": held, "lost": is_set, "left": left, "reason": lost.reason, "late": delays}),
            flush=True,
        )
        input()  # wait until the test has checked the lock as another client
        assert not lock.held
        assert renewal.renewed == renewed
        assert renewal.valid_until_ns == 0


def step_wall_clock(urls: list[str], engine_kind: str, path: str, with_waiters: bool) -> None:
    """Keep the lock while the wall clock changes. A preloaded library shifts the clock.

    With ``with_waiters``, two threads are in timed waits during each step.
    """
    with open(path, "r+b") as file:
        shift = mmap.mmap(file.fileno(), 8)
    lock = lock_on(urls, engine_kind, timeout=1 * SLACK, renew=True, node_timeout=2 * SLACK)
    assert lock.acquire()
    assert lock.lease is not None
    lease, renewal = lock.lease, lock.lease.renewal
    assert renewal is not None
    span = 0.6 * SLACK
    for hours in (1, -1, 0):
        took: dict[str, float] = {}

        def wait(name: str, what: Any, took: Any = took) -> None:
            started = time.monotonic()
            got = what()
            took[name] = time.monotonic() - started
            assert not (got and lease.held)
            with timing_check():
                assert got is False

        contender = lock_on(urls, engine_kind, sleep=0.05 * SLACK, node_timeout=2 * SLACK)
        waits = {}
        if with_waiters:
            waits["lost"] = lambda: lease.lost.wait(span)
            waits["acquire"] = lambda contender=contender: contender.acquire(blocking_timeout=span)
        threads = [threading.Thread(target=wait, args=item) for item in waits.items()]
        for thread in threads:
            thread.start()
        if with_waiters:
            eventually(lambda contender=contender: contender._wait_queue.waiters)  # type: ignore[misc]
        wall, left, count, before = time.time(), lock.left(), renewal.renewed, time.monotonic()
        shift[:] = struct.pack("=q", hours * 3600)
        moved = abs(time.time() - wall)
        assert moved > 3000
        after = lock.left()
        check_held(lease)
        assert renewal.renewed > count or abs(after - left) < 0.05 + time.monotonic() - before
        for thread in threads:
            thread.join(10 * SLACK)
        assert set(took) == set(waits)
        for name, seconds in took.items():
            assert span - 0.05 <= seconds, (name, seconds)
            with timing_check():
                assert seconds < span + 0.4 * SLACK, (name, seconds)
        so_far = renewal.renewed
        eventually(lambda so_far=so_far: renewal.renewed > so_far, 1)  # type: ignore[misc]
        with timing_check():
            assert renewal.renewed - count <= 12  # still renewed every third of a second
        assert lock.lease is lease
        check_held(lease)
        with timing_check():
            assert not lease.lost.is_set()
    with timing_check(LockLost):
        assert lock.owned()
        lock.release()


def step_wall_clock_with_sql_lock(url: str, path: str) -> None:
    """Keep a lock in a database for longer than its lease after each step of the wall clock."""
    with open(path, "r+b") as file:
        shift = mmap.mmap(file.fileno(), 8)
    ttl = 1 * SLACK
    with redbolt.connect(url).lock("name", ttl) as lock:
        for hours in (1, -1, 0):
            shift[:] = struct.pack("=q", hours * 3600)
            target = time.monotonic() + 2 * ttl
            eventually(lambda target=target: time.monotonic() + lock.left() > target or not lock.held)
            assert lock.held


if __name__ == "__main__":
    main(globals())
