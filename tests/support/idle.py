"""Waits until neither this process nor its servers have anything left to do."""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

__all__ = ["wait_until_idle"]


def wait_until_idle(limit):
    """Return when all other threads and all descendant processes sleep, or after ``limit`` seconds.

    On loopback, no request to a healthy server is in flight then. Without Linux's /proc, all count as asleep.
    """
    deadline, idle_samples = time.monotonic() + limit, 0
    # A request may pass from one process to another during a sample.
    while idle_samples < 3 and time.monotonic() < deadline:
        if _is_busy(os.getpid()):
            idle_samples = 0
            time.sleep(0.0005)
        else:
            idle_samples += 1


def _is_busy(pid):
    with suppress(OSError):  # the process or thread has just ended
        own = pid == os.getpid()
        for thread in os.listdir("/proc/self/task") if own else [pid]:
            task = Path(f"/proc/{pid}/task/{thread}")
            state = (task / "stat").read_bytes().rpartition(b")")[2].split()[0]
            if state in b"RD" and int(thread) != threading.get_native_id():
                return True
            if any(_is_busy(int(child)) for child in (task / "children").read_bytes().split()):
                return True
    return False
