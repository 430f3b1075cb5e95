"""Processes that close all descriptors, cannot start threads, or fork after they have held a lock."""

from __future__ import annotations

import os
import resource
import sys
import time
import warnings
from functools import partial
from typing import Any

import redbolt
from redbolt._redis.clients.node import as_node
from redbolt._redis.engine import engine_for
from tests.support.clients import SLACK, eventually, raw, thread_count
from tests.support.programs import main
from tests.support.timing_checks import timing_check

MAX_FD = 1024


def closed_descriptors(url: str, engine_kind: str, at_once: int) -> dict[str, Any]:
    """Close all descriptors, as a program does that becomes a daemon without a fork. Its own files then reuse
    the descriptor numbers: it opens ``at_once`` pipes before the next renewal, and the others after it.
    """
    lock = redbolt.Lock(url, "held", 1.5, renew=True, engine=engine_kind)
    assert lock.acquire()
    lease: Any = lock.lease
    eventually(lambda: lease.renewal.renewed >= 1)
    with redbolt.Lock(url, "fixed", 10, engine=engine_kind):
        pass
    os.closerange(3, MAX_FD)
    pairs = [os.pipe() for _ in range(at_once)]
    renewed = lease.renewal.renewed
    eventually(lambda: lease.renewal.renewed > renewed or not lock.held)
    pairs += [os.pipe() for _ in range(20 - at_once)]
    files = [end for pair in pairs for end in pair]
    before = {fd: os.fstat(fd).st_ino for fd in files}
    renewed = lease.renewal.renewed
    cpu_time = time.process_time()
    eventually(lambda: lease.renewal.renewed >= renewed + 3 or not lock.held, 10)
    cpu_time = time.process_time() - cpu_time
    for number in range(3):
        with redbolt.Lock(url, f"another {number}", 10, engine=engine_kind):
            pass
    held = lock.held
    if held:
        with timing_check(redbolt.LockLost):
            lock.release()
    for _, writer in pairs:
        os.set_blocking(writer, False)
    for reader, writer in pairs:
        os.set_blocking(reader, False)
        os.write(writer, b"mine")
    return {
        "held": held,
        "used": cpu_time,
        "intact": {fd: os.fstat(fd).st_ino for fd in files} == before,
        "read": sorted({os.read(reader, 100).decode() for reader, _ in pairs}),
    }


def no_threads(url: str, engine_kind: str, lock_type: str, renew: bool) -> dict[str, Any]:
    """Acquire a lock as a user who may not start threads."""
    engine_for((as_node(url),), engine_kind)
    raw(url, "PING")  # load everything from disk before the permissions are dropped
    options = {
        "engine": engine_kind,
        "node_timeout": 2.0 * SLACK,
        "thread_local": lock_type == "ReentrantLock",
    }
    make = partial(getattr(redbolt, lock_type), url, **options)
    lock = make("warm", 5)
    lock.acquire()
    lock.release()
    redbolt.close()
    eventually(lambda: thread_count() == 1)
    resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
    os.setresuid(54321, 54321, 54321)
    lock = make("name", 5, renew=renew)
    try:
        outcome = repr(lock.acquire(blocking=False))
    except RuntimeError as error:
        outcome = f"RuntimeError: {error}"
    key_exists = raw(url, "EXISTS", "name")
    if outcome == "True":
        lock.release()
    return {"told": outcome, "there": key_exists, "left": raw(url, "EXISTS", "name")}


def forks(url: str, engine_kind: str) -> list[str]:
    """Python's warnings about a fork after a renewed lock was released, and after `redbolt.close`."""
    messages = []
    for closes in (False, True):
        lock = redbolt.Lock(url, "name", engine=engine_kind)
        assert lock.acquire()
        if closes:
            redbolt.close()
        else:
            lock.release()
        with warnings.catch_warnings(record=True) as seen:
            warnings.simplefilter("always")
            child = os.fork()
            if not child:
                os._exit(0)
            os.waitpid(child, 0)
        messages += [str(warning.message) for warning in seen]
        messages += [f"{thread_count()} threads"] if thread_count() > 1 else []
    return messages


if __name__ == "__main__":
    sys.dont_write_bytecode = True
    main({"closed_descriptors": closed_descriptors, "no_threads": no_threads, "forks": forks})
