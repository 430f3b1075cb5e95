"""Processes contend on PostgreSQL behind PgBouncer under faults: ``python -m tests.long.history.sql``.

Holders record, on one clock, the time spans in which ``held`` was True, and increment a counter in a verified
transaction. The spans must not overlap, fences must rise, and no commit may be lost or based on stale data.
"""

import multiprocessing
import os
import signal
import sys
from contextlib import closing, suppress
from itertools import pairwise
from time import monotonic, sleep

import psycopg

from redbolt import LockError
from redbolt.sql import Lock
from tests.support.clients import eventually
from tests.support.databases import PgBouncer, PostgreSQL

WORKERS, LEASE = 4, 1.0


def work(url, number, hold_counts, victim, stop, results):
    """Increment the counter under the lock until ``stop`` is set, and report the hold spans.

    The worker whose number is in ``victim`` sends itself SIGSTOP between its read and its write.
    """
    spans = []
    while not stop.value:
        with suppress(LockError, psycopg.Error), Lock(url, "hot", LEASE) as lock:
            started, fence = monotonic(), lock.fence
            try:
                with psycopg.connect(url, prepare_threshold=None) as connection:
                    [count] = connection.execute("SELECT count FROM counter").fetchone()
                    if victim.value == number:
                        victim.value = -1
                        signal.raise_signal(signal.SIGSTOP)
                    connection.execute("UPDATE counter SET count = %s", [count + 1])
                    connection.execute("INSERT INTO commits VALUES (%s, %s)", [count + 1, fence])
                    lock.verify(connection)
            finally:
                until = monotonic()
                spans += [(started, until, fence)] if lock.held else []
        hold_counts[number] = len(spans)
    results.put(spans)


def main(cycles=2):
    context = multiprocessing.get_context("spawn")
    hold_counts, victim, results = context.RawArray("i", WORKERS), context.RawValue("i", -1), context.Queue()
    stop = context.RawValue("b")

    def wait_for_progress(numbers):
        before = list(hold_counts)
        eventually(
            lambda: all(hold_counts[index] > before[index] + 2 for index in numbers),
            60,
            "each worker gets turns",
        )

    def freeze_holder():
        victim.value = 0
        os.waitid(os.P_PID, workers[0].pid, os.WSTOPPED)
        wait_for_progress(range(1, WORKERS))
        os.kill(workers[0].pid, signal.SIGCONT)

    def kill_connections():
        for _ in range(20):
            server.end_sessions()
            sleep(0.05)

    def crash():
        server.crash()
        server.start()

    with PostgreSQL(fsync=True) as server, PgBouncer(server) as pooler:
        with closing(server.connect(autocommit=True)) as connection:
            connection.execute("CREATE TABLE counter AS SELECT 0 AS count")
            connection.execute("CREATE TABLE commits (count int, fence bigint)")
        workers = [
            context.Process(target=work, args=(pooler.url, index, hold_counts, victim, stop, results))
            for index in range(WORKERS)
        ]
        try:
            for worker in workers:
                worker.start()
            for fault in (freeze_holder, kill_connections, crash) * cycles:
                wait_for_progress(range(WORKERS))
                fault()
            wait_for_progress(range(WORKERS))
            stop.value = True
            spans = sorted(span for _ in workers for span in results.get(timeout=30))
        finally:
            for worker in workers:
                worker.kill()
        commits = server.admin("SELECT count, fence FROM commits ORDER BY fence")
    for (_, until, fence), (started, _, next_fence) in pairwise(spans):
        assert until < started, f"two holders for {until - started:.3f} s"
        assert fence < next_fence, f"the fence did not rise: {fence}, then {next_fence}"
    assert [count for count, _ in commits] == list(range(1, len(commits) + 1)), "a commit used old data"
    print(f"{len(spans)} holds, never two at once; {len(commits)} commits, none on old data")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
