"""redbolt's threads do not inherit the context variables of the request that starts them."""

import subprocess
import sys

PROGRAM = """
from contextvars import ContextVar
from queue import SimpleQueue

from redbolt._base.background import BackgroundThread, ForegroundThread, start_helper_thread

tenant = ContextVar("tenant", default="nobody")
tenant.set("first request")
seen = SimpleQueue()

def report():
    seen.put(tenant.get())

BackgroundThread(report, "background").start()
ForegroundThread(report, "foreground").start()
start_helper_thread(report, "helper")
print(*(seen.get() for _ in range(3)))
"""


def test_library_threads_start_with_an_empty_context():
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", PROGRAM]
    output = subprocess.check_output(command, text=True, timeout=60)
    assert output.split() == ["nobody"] * 3
