"""Many processes that use the same nodes while one of the nodes restarts."""

from __future__ import annotations

import os
import resource
import select
import time
from typing import Any

import pytest

import redbolt
from redbolt import Lock, LockLost, NodesUnavailable
from tests.support.clients import SLACK, eventually, fd_count, thread_count
from tests.support.programs import main
from tests.support.programs.forks import child_result, fork
from tests.support.programs.lease_checks import check_held
from tests.support.programs.lock_factories import lock_on
from tests.support.timing_checks import timing_check

# Seconds between lock cycles. Requests return without the proxied node's reply, so faster cycles would
# overload the test's proxy.
CYCLE_INTERVAL = 0.05


def many_processes(urls: list[str], engine_kind: str, processes: int) -> list[Any]:
    """Each process acquires its own lock repeatedly until a line arrives on standard input. Returns, for each
    process, the number of cycles and the longest time that an acquire and release took.
    """
    stop_reader, stop_writer = os.pipe()

    def work(number: int) -> list[float]:
        lock = lock_on(urls, engine_kind, f"name {number}", 10, node_timeout=5 * SLACK)
        cycles, longest = 0, 0.0
        os.close(stop_writer)
        while not select.select([stop_reader], [], [], CYCLE_INTERVAL)[0]:
            started = time.monotonic()
            with lock:
                cycles += 1
            longest = max(longest, time.monotonic() - started)
        redbolt.close()
        return [cycles, longest]

    children = [fork(lambda number=number: work(number), os._exit, 200) for number in range(processes)]  # type: ignore[misc]
    print("running", flush=True)
    input()
    os.close(stop_writer)
    return [child_result(child) for child in children]


def without_descriptors(urls: list[str], engine_kind: str) -> None:
    """The process has no free file descriptors: open connections keep working, new ones fail with an error
    that gives the reason, and nothing leaks.
    """
    renewed = lock_on(urls, engine_kind, "renewed", 0.6 * SLACK, renew=True)
    renewed.acquire()
    lease = renewed.lease
    assert lease is not None
    eventually(lambda: lease.renewal is not None and lease.renewal.renewed > 0)
    baseline = fd_count(), thread_count()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    fillers = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/dev/fd"))) + 1, hard))
    try:
        while True:
            fillers.append(os.dup(0))
    except OSError:
        pass
    fresh = Lock(urls[0] + "/1", "fresh", 10, engine=engine_kind)
    before = lease.renewal.renewed if lease.renewal else 0
    for _ in range(5):
        with pytest.raises(NodesUnavailable, match="Too many open files"):
            fresh.acquire(blocking=False)
    eventually(lambda: lease.renewal is not None and lease.renewal.renewed > before + 1)
    check_held(lease)
    for filler in fillers:
        os.close(filler)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert fresh.acquire(blocking_timeout=10 * SLACK)
    fresh.release()
    with timing_check(LockLost):
        renewed.release()
    redbolt.close()
    eventually(lambda: fd_count() <= baseline[0] and thread_count() <= baseline[1])


if __name__ == "__main__":
    main({"many_processes": many_processes, "without_descriptors": without_descriptors})
