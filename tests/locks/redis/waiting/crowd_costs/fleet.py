"""A program that forks processes which contend for one lock, and prints what their acquires cost.

    python -m tests.locks.redis.waiting.crowd_costs.fleet ROW CALLERS URL...

It measures `FEW` processes, adds more, and measures `MANY`. Each result is a line of JSON; see `Cost`.
"""

import gc
import json
import mmap
import os
import signal
import sys
import threading
import time
import traceback
from typing import NamedTuple

import redis

from tests.locks.redis.waiting.crowd_costs.callers import CALLERS
from tests.locks.redis.waiting.crowd_costs.table import ROWS

FEW = 4
MANY = 32
ROUNDS = 8  # acquires for each process, on average, in a warm-up and again in a measurement
MIN_ACQUIRES = 64
PATIENCE = 60  # seconds for each phase


class Cost(NamedTuple):
    """The cost of one acquire with its release, on the busiest server.

    Attributes:
        seconds: the time from one acquire of the fleet to the next.
        racers: the processes that have waited for longer than the row's ``races_after``.
    """

    requests: float
    connections: float
    seconds: float
    racers: float


def _shared_numbers(count):
    return memoryview(mmap.mmap(-1, 8 * count)).cast("q")


class Progress:
    """Counts the calls that each caller has begun and ended, in memory that the processes share."""

    def __init__(self, row):
        self._row = row
        self._begun = _shared_numbers(MANY * row.callers)
        self._ended = _shared_numbers(MANY * row.callers)
        self._racers = _shared_numbers(MANY * row.callers)
        self._waiting_since_ns = _shared_numbers(MANY)  # for each process; 0 until it starts

    def note_wait(self, index):
        if not self._begun[index]:
            self._restart_wait(index)
        self._begun[index] += 1

    def note_acquire(self, index):
        self._restart_wait(index)
        cutoff_ns = time.monotonic_ns() - self._row.bound.races_after * 10**9
        self._racers[index] += sum(0 < since_ns < cutoff_ns for since_ns in self._waiting_since_ns)
        self._ended[index] += 1

    def racers(self):
        return sum(self._racers)

    def acquires(self):
        return sum(self._ended)

    def started_callers(self):
        return sum(count > 0 for count in self._begun)

    def _restart_wait(self, index):
        self._waiting_since_ns[index // self._row.callers] = time.monotonic_ns()


class Fleet:
    """Processes that repeat the call of one row."""

    def __init__(self, row, caller_class, urls):
        self._row = row
        self._caller_class = caller_class
        self._urls = urls
        self._progress = Progress(row)
        self._servers = [redis.Redis.from_url(url) for url in urls]
        self._pids = []

    def grow_to(self, processes):
        while len(self._pids) < processes:
            pid = os.fork()
            if pid == 0:
                self._work()
            self._pids.append(pid)
        callers = processes * self._row.callers
        self._wait_until(lambda: self._progress.started_callers() == callers)

    def measure(self):
        """Return the cost, after a warm-up in which the processes connect and notice the crowd."""
        self._wait_for_rounds()

        # The acquires and the time enclose the servers' counts, so a stall of this process adds no cost.
        started = time.monotonic()
        acquires_before = self._progress.acquires()
        racers_before = self._progress.racers()
        before = self._stats()
        self._wait_for_rounds()
        after = self._stats()
        acquires = self._progress.acquires() - acquires_before
        racers = self._progress.racers() - racers_before
        seconds = time.monotonic() - started

        def per_acquire(field):
            return max(new[field] - old[field] for old, new in zip(before, after, strict=True)) / acquires

        requests = per_acquire("total_reads_processed")
        connections = per_acquire("total_connections_received")
        return Cost(requests, connections, seconds / acquires, racers / acquires)

    def kill(self):
        for pid in self._pids:
            os.kill(pid, signal.SIGKILL)
        for pid in self._pids:
            os.waitpid(pid, 0)

    def _stats(self):
        return [server.info("stats") for server in self._servers]

    def _wait_for_rounds(self):
        goal = self._progress.acquires() + max(MIN_ACQUIRES, ROUNDS * len(self._pids))
        self._wait_until(lambda: self._progress.acquires() >= goal)

    def _wait_until(self, is_done):
        deadline = time.monotonic() + PATIENCE
        while not is_done():
            assert time.monotonic() < deadline, "the fleet makes no progress"
            assert not os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT), "a process has failed"
            time.sleep(0.01)

    def _work(self):
        threading.excepthook = lambda failure: _exit_with(failure.exc_value)
        try:
            client = self._caller_class.client_class.from_url(self._urls[0])
            first = len(self._pids) * self._row.callers
            indexes = range(first, first + self._row.callers)
            callers = [self._caller_class(index, self._urls, client, self._progress) for index in indexes]
            self._caller_class.run_all(callers, self._row.call)
        except BaseException as error:
            _exit_with(error)


def _exit_with(error):
    traceback.print_exception(error)
    os._exit(1)


def main(name, callers, *urls):
    row = ROWS[name]
    row.prepare(urls[0])
    fleet = Fleet(row, CALLERS[callers], list(urls))
    gc.freeze()  # otherwise each process's collections would copy all inherited objects
    try:
        for processes in FEW, MANY:
            fleet.grow_to(processes)
            print(json.dumps(fleet.measure()), flush=True)
    finally:
        fleet.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
