"""A program that repeats operations, each in new processes, so that none inherits another's state.

    python -m tests.system.round_trips.byte_senders SUBJECT API ENGINE

It reads a line of JSON: the operation's name, the URLs of the meters, and those of the servers behind them.
The processes repeat the operation until the next line, and at least `REPEATS` times each. When they have
ended, the program prints the number of operations.
"""

import json
import multiprocessing
import sys

from tests.support.actors import Actors
from tests.support.isolation import moved_clock

from .byte_operations import CROWD, OPERATIONS, PATIENCE, Sender

REPEATS = 20

_context = multiprocessing.get_context("fork")


def run(subject, api, engine_kind, name, meter_urls, server_urls):
    operation = OPERATIONS[subject][name]
    ready = _context.Barrier(operation.processes + operation.is_taken)
    is_enough, is_over = _context.Event(), _context.Event()
    counts = _context.RawArray("q", operation.processes)

    def repeat(index):
        with moved_clock() as clock:
            sender = Sender(Actors(api, engine_kind), meter_urls, clock, subject, index)
            ready.wait(PATIENCE)
            while counts[index] < REPEATS or not is_enough.is_set():
                operation.call(sender)
                counts[index] += 1

    def keep_lock():
        lock = Sender(Actors("threads", engine_kind), server_urls, None, subject, CROWD).new_lock()
        assert lock.acquire()
        ready.wait(PATIENCE)
        is_over.wait()

    def start(target, *arguments):
        process = _context.Process(target=target, args=arguments)
        process.start()
        return process

    holders = [start(keep_lock)] if operation.is_taken else []
    senders = [start(repeat, index) for index in range(operation.processes)]
    sys.stdin.readline()
    for event, processes in (is_enough, senders), (is_over, holders):
        event.set()
        for process in processes:
            process.join(PATIENCE)
            assert process.exitcode == 0, f"a process has failed or hangs in {name}"
    return sum(counts)


if __name__ == "__main__":
    while line := sys.stdin.readline():
        print(run(*sys.argv[1:], *json.loads(line)), flush=True)
