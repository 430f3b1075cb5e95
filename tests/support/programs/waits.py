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
from redbolt._locks.redis.waiting import server_queue
from redbolt._locks.redis.waiting.key_watch import KeyWatch
from redbolt._locks.redis.waiting.queue import Queue
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.programs import main
from tests.support.programs.forks import child_result, fork
from tests.support.programs.interrupts import Interrupter, Scheduler, Servers, signal_senders
from tests.support.programs.lock_factories import lock_on, make_notified_lock


def work(lock_type: str, urls: list[str], engine_kind: str, waiting: str | None = None) -> None:
    """Wait for the lock. For each input line print the CPU time so far, until the lock is acquired."""
    lock = make_notified_lock(lock_type, urls, engine_kind, node_timeout=2 * SLACK, waiting=waiting)
    done = threading.Event()

    def wait() -> None:
        lock.acquire()
        done.set()
        lock.release()

    waiting = threading.Thread(target=wait)
    waiting.start()
    print("waiting", flush=True)
    is_done = False
    while not is_done:
        input()
        is_done = done.is_set()
        print(json.dumps([time.process_time(), is_done]), flush=True)
    waiting.join()


def check_next_acquire(lock: Lock, i: int) -> list[str]:
    """Check that a free lock is acquired promptly after interrupt number ``i``. Returns the errors."""
    errors = []
    started = time.monotonic()
    if not lock.acquire(blocking_timeout=5 * SLACK):
        errors.append(f"{i}: the next acquire failed")
    else:
        if (took := time.monotonic() - started) > 1 * SLACK:
            errors.append(f"{i}: the next acquire took {took:.3f} s")
        lock.release()
    return errors


def interrupted(urls: list[str], engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt ``times`` acquires while another client holds the lock and releases it at about that time."""
    faulthandler.dump_traceback_later(60 * SLACK, exit=True)
    servers, scheduler, releaser, interrupter = Servers(urls), Scheduler(), Scheduler(), Interrupter()
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()
    senders = signal_senders(scheduler)
    interrupted_calls = held_count = 0
    errors: list[str] = []
    lead = span / 4  # seconds by which the release may precede the interrupt
    for i in range(5 * times):
        # The outcomes depend on the machine's speed, so continue until both have occurred often enough.
        if i >= times and interrupted_calls > times / 5 and held_count > times / 50:
            break
        if i % 50 == 49 and held_count < i / 25:  # too few acquires succeed on this machine: release earlier
            lead *= 2
        lock = lock_on(urls, engine_kind, sleep=60)
        servers.take("name")
        returned = False
        when = time.monotonic() + random.uniform(0, span)
        try:
            if i % 4:
                freed = random.uniform(when - lead, when + 0.001)
                releaser.call_at(freed, lambda: servers.free("name"))
            interrupter.expect(when)
            next(senders)(when)
            returned = lock.acquire()
            while True:
                time.sleep(0.0001)
        except KeyboardInterrupt:
            interrupter.latency()
        scheduler.wait()
        releaser.wait()
        interrupted_calls += not returned
        if lock.held:
            held_count += 1
            if not lock.owned():
                errors.append(f"{i}: it claims what the servers do not have")
            lock.release()
        elif returned:
            errors.append(f"{i}: acquire has returned, but the lock is not held")
        try:
            eventually(lambda: not servers.tokens(), 0.3)
        except AssertionError:
            errors.append(f"{i}: a token is left")
        servers.free("name")
        errors += check_next_acquire(lock, i)
    redbolt.close()
    scheduler.close()
    releaser.close()
    servers.close()
    return {"inside": interrupted_calls, "kept": held_count, "wrong": errors}


def in_a_child(lock_type: str, urls: list[str], engine_kind: str) -> None:
    """A thread of the parent waits. A child process waits independently, and the parent's thread still gets
    the lock.
    """
    lock, second = (make_notified_lock(lock_type, urls, engine_kind) for _ in range(2))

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

    assert child_result(fork(child)) is True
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
    deadline = time.monotonic() + seconds

    def add(number: int) -> None:
        lock = lock_on(urls, engine_kind, sleep=0.1, waiting=waiting)
        while time.monotonic() < deadline:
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


def many_waiters(
    urls: list[str],
    engine_kind: str,
    threads: int,
    names: int,
    timed_waiters: int,
    timeout: float,
    max_new_fds: int,
) -> None:
    """Let ``threads`` threads wait for ``names`` locks, some with a timeout. Print the resource usage once
    these have timed out and at most ``max_new_fds`` additional descriptors are open, and again at the end.
    """
    threading.stack_size(256 * 1024)
    with lock_on(urls, engine_kind, "warm-up"):
        pass
    redbolt.close()
    time.sleep(0.3 * SLACK)  # until the watchdog has started
    before = fd_count(), thread_count()
    # The clock jumps below must neither time out a request nor make all waiters send one at once.
    server_queue.BEHIND_MS = 10**6, 10**7
    options: dict[str, Any] = {"sleep": 600, "node_timeout": 150}
    locks = [lock_on(urls, engine_kind, f"name {number}", **options) for number in range(names)]
    outcomes: list[list[bool]] = [[], []]

    def wait(number: int) -> None:
        lock = locks[number % names]
        has_timeout = number < timed_waiters
        granted = lock.acquire(blocking_timeout=timeout if has_timeout else None)
        outcomes[has_timeout].append(granted)
        if granted:
            lock.release()

    def report(*facts: object) -> None:
        print(json.dumps([fd_count() - before[0], thread_count() - before[1], *facts]), flush=True)

    # The workers are daemon threads, so that an error in the main thread ends the program and reaches the
    # test.
    workers = [threading.Thread(target=wait, args=(number,), daemon=True) for number in range(threads)]
    for worker in workers:
        worker.start()
    eventually(lambda: len(outcomes[True]) == timed_waiters, 20, "the waiters with a timeout have left")
    # A join of the server's queue is valid for a minute, so none may be in flight when the clock jumps.
    eventually(
        lambda: all(lock.waiting.reason != "not waited yet" for lock in locks[timed_waiters:]),
        20,
        "the other waiters listen for notifications",
    )
    Queue.claim_key_check = lambda *arguments: False  # else a clock jump makes all waiters check their keys
    # A jump also makes the unanswered TTL queries overdue, and starts a health check that a slow machine
    # fails. Each waiter concerned would make an attempt, whose connection stays open for another minute. So
    # until the test has counted, the queries go on, but only a change of the key (0) leads to an attempt.
    earliest_free_ns = KeyWatch.earliest_free_ns
    KeyWatch.earliest_free_ns = lambda watch: 0 if earliest_free_ns(watch) == 0 else _clock.NEVER
    # Connections that were idle for a minute are closed. Some may still be in use at the first jump.
    for seconds in (62, 124):
        _clock.set_offset_ns(seconds * 10**9)
        with suppress(AssertionError):  # the test checks the reported descriptor count
            eventually(lambda: fd_count() - before[0] <= max_new_fds, 5)
            break
    report(any(outcomes[True]), len(outcomes[False]))
    input()
    KeyWatch.earliest_free_ns = earliest_free_ns
    for worker in workers:
        worker.join()
    locks.clear()
    redbolt.close()

    def is_at_baseline() -> bool:
        return fd_count() <= before[0] and thread_count() <= before[1]

    try:
        eventually(is_at_baseline, 5)
    finally:
        report(sum(outcomes[False]))


if __name__ == "__main__":
    main(globals())
