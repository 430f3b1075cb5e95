"""A failed program is `Late`, which earns a second attempt, only if all it did wrong was to be slow."""

import subprocess
import sys

import pytest

from tests.support.programs import finish
from tests.support.time_checks import Late

PRELUDE = """
import os, queue, threading
from tests.support.programs.forks import fork, result
from tests.support.time_checks import check_of_time

def unsafe():
    assert False, "two holders"

def late():
    with check_of_time():
        assert False, "too slow"

def in_thread(call):
    thread = threading.Thread(target=call)
    thread.start()
    thread.join()
"""

CASES = {
    "a check of time": ("late()", Late),
    "a time limit": ("queue.Queue().get(timeout=0)", Late),
    "a late thread": ("in_thread(late)", Late),
    "a late child": ("result(fork(late))", Late),
    "another check": ("unsafe()", AssertionError),
    "another error": ("1 / 0", AssertionError),
    "another check in a thread": ("in_thread(unsafe); late()", AssertionError),
    "another check in a child": ("result(fork(unsafe))", AssertionError),
    "another check before a late cleanup": ("try: unsafe()\nfinally: late()", AssertionError),
    "a child that fails silently": ("result(fork(lambda: os._exit(1)))", AssertionError),
    "killed after a late thread": ("in_thread(late); os.kill(os.getpid(), 9)", AssertionError),
}


@pytest.mark.slow
@pytest.mark.parametrize(("code", "expected"), CASES.values(), ids=CASES)
def test_the_error_of_a_failed_program(code, expected):
    command = [sys.executable, "-c", PRELUDE + code]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process,
        pytest.raises(AssertionError) as caught,
    ):
        finish(process)

    assert caught.type is expected
