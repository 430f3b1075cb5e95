"""The state of other processes, and a mark for tests that fork beside busy threads."""

from __future__ import annotations

import os
import select
from pathlib import Path

import pytest

needs_proc = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="only Linux has /proc")
needs_epoll = pytest.mark.skipif(not hasattr(select, "epoll"), reason="locks under eventlet need epoll")
no_asan = pytest.mark.skipif(
    "asan" in os.environ.get("LD_PRELOAD", ""),
    reason="AddressSanitizer's allocator stays locked in a child if another thread was inside at the fork",
)


def is_running(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    try:
        os.kill(pid, 0)
        stat = Path(f"/proc/{pid}/stat").read_text()
    except ProcessLookupError:  # also from the file, if the process ends between opening and reading it
        return False
    except FileNotFoundError:
        return not os.path.isdir("/proc/self")
    return stat.rpartition(")")[2].split()[0] != "Z"
