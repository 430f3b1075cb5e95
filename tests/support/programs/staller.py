"""Stops its parent, the parent's servers, or both, again and again; see `tests.support.stalls`.

Arguments: the mean seconds between two stalls, and a file that it locks during each stall and logs it to.
"""

import fcntl
import os
import random
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from redbolt._cli.guard import Process, descendants, read_process

MAX_STALL = 0.7  # seconds
MIN_GAP = 1.0  # two stalls within one request would exceed its timeout
REDIS = ("valkey-server", "redis-server")
SERVERS = (*REDIS, "java", "postgres", "mariadbd", "mysqld")


def running_descendants(parent: Process, names: tuple[str, ...]) -> list[Process]:
    """The descendants with these names, except those that a test has stopped."""
    found = []
    for process in descendants(parent.pid):
        with suppress(OSError):  # the process has exited
            name, _, fields = Path(f"/proc/{process.pid}/stat").read_text().partition("(")[2].rpartition(") ")
            if name in names and not fields.startswith("T"):
                found.append(process)
    return found


def stall(parent: Process, target: str, seconds: float) -> None:
    """Stop the target. Databases and ZooKeeper stall only with the test, which may stop them itself."""
    began = time.monotonic()
    stopped = []
    try:
        if target != "servers":
            stopped.append(parent)
            parent.send(signal.SIGSTOP)
        if target != "test":
            for server in running_descendants(parent, REDIS if target == "servers" else SERVERS):
                stopped.append(server)
                server.send(signal.SIGSTOP)
        time.sleep(max(0, began + seconds - time.monotonic()))
    finally:
        for process in reversed(stopped):
            process.send(signal.SIGCONT)


def main(mean_gap: float, path: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    parent = read_process(os.getppid())
    with open(path, "a", buffering=1) as log:
        while parent.exists():
            time.sleep(random.uniform(MIN_GAP, max(MIN_GAP, 2 * mean_gap - MIN_GAP)))
            target = random.choice(("test", "servers", "both"))
            seconds = random.uniform(0.05, MAX_STALL)
            fcntl.flock(log, fcntl.LOCK_EX)
            print(f"{target} for {seconds:.2f} s", file=log)
            stall(parent, target, seconds)
            fcntl.flock(log, fcntl.LOCK_UN)


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2])
