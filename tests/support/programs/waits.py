"""Programs that wait for a lock: their CPU time, interrupts during the wait, and forks."""

from __future__ import annotations

import faulthandler
import json
import random
import threading
import time
from contextlib import suppress
from typing import Any

import redis

import redbolt
from redbolt import Lock
from redbolt._base import clock as _clock
from redbolt._waiting import server_queue
from redbolt._waiting.queue import Queue
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.programs import main
from tests.support.programs.forks import fork, result
from tests.support.programs.interrupts import Bell, Servers, Strikes, shots
from tests.support.programs.places import a_lock, lock_on


def work(lock_type: str, urls: list[str], engine_kind: str, waiting: str | None = None) -> None:
    """Wait for the lock. For each input line print the CPU time so far, until the lock is acquired."""
    lock = a_lock(lock_type, urls, engine_kind, node_timeout=2 * SLACK, waiting=waiting)
    done = threading.Event()

    def wait() -> None:
        lock.acquire()
        done.set()
        lock.release()

    waiting = threading.Thread(target=wait)
    waiting.start()
    print("waiting", flush=True)
    over = False
    while not over:
        input()
        over = done.is_set()
        print(json.dumps([time.process_time(), over]), flush=True)
    waiting.join()


def check_next_acquire(lock: Lock, i: int) -> list[str]:
    """Check that a free lock is acquired promptly after interrupt number ``i``. Returns the errors."""
    wrong = []
    started = time.monotonic()
    if not lock.acquire(blocking_timeout=5 * SLACK):
        wrong.append(f"{i}: the next acquire failed")
    else:
        if (took := time.monotonic() - started) > 1 * SLACK:
            wrong.append(f"{i}: the next acquire took {took:.3f} s")
        lock.release()
    return wrong


def interrupted(urls: list[str], engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt so many acquires while another client holds the lock and releases it at about that time."""
    faulthandler.dump_traceback_later(60 * SLACK, exit=True)
    servers, bell, releaser, strikes = Servers(urls), Bell(), Bell(), Strikes()
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()
    shot = shots(bell)
    inside = kept = 0
    wrong: list[str] = []
    lead = span / 4  # seconds by which the release may precede the interrupt
    for i in range(5 * times):
        if i >= times and inside > times / 5 and kept > times / 50:  # the numbers depend on the machine
            break
        if i % 50 == 49 and kept < i / 25:  # acquiring a released lock takes longer on this machine
            lead *= 2
        lock = lock_on(urls, engine_kind, sleep=60)
        servers.take("name")
        returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            if i % 4:
                freed = random.uniform(when - lead, when + 0.001)
                releaser.ring(freed, lambda: servers.free("name"))
            strikes.expect(when)
            next(shot)(when)
            returned = lock.acquire()
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            strikes.latency()
        bell.wait()
        releaser.wait()
        inside += not returned
        if lock.held:
            kept += 1
            if not lock.owned():
                wrong.append(f"{i}: it claims what the servers do not have")
            lock.release()
        elif returned:
            wrong.append(f"{i}: acquire has returned, but the lock is not held")
        try:
            eventually(lambda: not servers.tokens(), 0.3)
        except AssertionError:
            wrong.append(f"{i}: a token is left")
        servers.free("name")
        wrong += check_next_acquire(lock, i)
    redbolt.close()
    bell.close()
    releaser.close()
    servers.close()
    return {"inside": inside, "kept": kept, "wrong": wrong}


def in_a_child(lock_type: str, urls: list[str], engine_kind: str) -> None:
    """A thread of the parent waits. A child process waits independently, and the parent's thread still gets
    the lock.
    """
    lock, second = (a_lock(lock_type, urls, engine_kind) for _ in range(2))

    def use() -> None:
        lock.acquire()
        lock.release()

    waiting = threading.Thread(target=use)
    waiting.start()
    print("waiting", flush=True)
    input()

    def child() -> bool:
        print("forked", flush=True)
        granted = second.acquire(blocking_timeout=5 * SLACK)
        second.release()
        redbolt.close()
        return granted

    assert result(fork(child)) is True
    waiting.join()


def contend(
    urls: list[str], engine_kind: str, threads: int, seconds: float, waiting: str | None
) -> dict[str, Any]:
    """Several threads increment a number on the first server repeatedly. Returns how often each one did."""
    queue = lock_on(urls, engine_kind)._wait_queue
    served = [0] * threads
    client: Any = redis.Redis.from_url(urls[0])
    print("ready", flush=True)
    input()
    ends = time.monotonic() + seconds

    def add(number: int) -> None:
        lock = lock_on(urls, engine_kind, sleep=0.1, waiting=waiting)
        while time.monotonic() < ends:
            with lock:
                value = int(client.get("number") or 0)
                client.set("number", value + 1)
            served[number] += 1

    workers = [threading.Thread(target=add, args=(number,)) for number in range(threads)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    client.close()
    return {"served": served, "tries": queue.tries}


def crowd(
    urls: list[str], engine_kind: str, threads: int, names: int, impatient: int, patience: float, few: int
) -> None:
    """So many threads wait for so many locks, some of them with a timeout. Print the figures once these have
    timed out and at most ``few`` more descriptors than before are open, and again at the end.
    """
    threading.stack_size(256 * 1024)
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()
    time.sleep(0.3 * SLACK)  # until the watchdog has started
    before = fd_count(), thread_count()
    # A request has to survive the jumps of the clock below. They must not make all send one at once.
    server_queue.BEHIND_MS = 10**6, 10**7
    options: dict[str, Any] = {"sleep": 600, "node_timeout": 150}
    locks = [lock_on(urls, engine_kind, f"name {number}", **options) for number in range(names)]
    outcomes: list[list[bool]] = [[], []]

    def wait(number: int) -> None:
        lock = locks[number % names]
        limited = number < impatient
        granted = lock.acquire(blocking_timeout=patience if limited else None)
        outcomes[limited].append(granted)
        if granted:
            lock.release()

    def tell(*facts: object) -> None:
        print(json.dumps([fd_count() - before[0], thread_count() - before[1], *facts]), flush=True)

    # Daemons, so that an error in this thread ends the program, and the test can show it.
    workers = [threading.Thread(target=wait, args=(number,), daemon=True) for number in range(threads)]
    for worker in workers:
        worker.start()
    eventually(lambda: len(outcomes[True]) == impatient, 20, "the impatient ones have gone")
    Queue.claim_key_check = lambda *arguments: False  # or a jump would make all check their keys at once
    # Connections that were idle for a minute are closed. Some may still be in use at the first jump.
    for seconds in (62, 124):
        _clock.set_offset_ns(seconds * 10**9)
        with suppress(AssertionError):  # the test reports it
            eventually(lambda: fd_count() - before[0] <= few, 5)
            break
    tell(any(outcomes[True]), len(outcomes[False]))
    input()
    for worker in workers:
        worker.join()
    locks.clear()
    redbolt.close()

    def settled() -> bool:
        return fd_count() <= before[0] and thread_count() <= before[1]

    try:
        eventually(settled, 5)
    finally:
        tell(sum(outcomes[False]))


if __name__ == "__main__":
    main(globals())
