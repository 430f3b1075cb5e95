"""Locks on databases during interpreter shutdown."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from redbolt.sql import Lock

class Job:
    def __init__(self):
        self.lock = Lock(sys.argv[1], "job")
        self.lock.acquire()

    def __del__(self):
        print("releasing", flush=True)
        self.lock.release()

job = Job()
"""


@pytest.mark.gate
@pytest.mark.slow
def test_release_in_finalizer_does_not_hang_at_exit(database):
    command = [sys.executable, "-c", PROGRAM, database.url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
    assert ended.stdout == "releasing\n"
