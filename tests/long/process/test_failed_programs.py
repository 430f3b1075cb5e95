"""A failed program raises `TimingFailure`, which allows a retry, only if all its failures are timing
failures.
"""

import subprocess
import sys

import pytest

from tests.support.programs import finish
from tests.support.timing_checks import TimingFailure

PRELUDE = """
import os, queue, threading
from tests.support.programs.forks import fork, child_result
from tests.support.timing_checks import timing_check

def unsafe():
    assert False, "two holders"

def late():
    with timing_check():
        assert False, "too slow"

def in_thread(call):
    thread = threading.Thread(target=call)
    thread.start()
    thread.join()
"""

CASES = {
    "a check of time": ("late()", TimingFailure),
    "a time limit": ("queue.Queue().get(timeout=0)", TimingFailure),
    "a late thread": ("in_thread(late)", TimingFailure),
    "a late child": ("child_result(fork(late))", TimingFailure),
    "another check": ("unsafe()", AssertionError),
    "another error": ("1 / 0", AssertionError),
    "another check in a thread": ("in_thread(unsafe); late()", AssertionError),
    "another check in a child": ("child_result(fork(unsafe))", AssertionError),
    "another check before a late cleanup": ("try: unsafe()\nfinally: late()", AssertionError),
    "a child that fails silently": ("child_result(fork(lambda: os._exit(1)))", AssertionError),
    "killed after a late thread": ("in_thread(late); os.kill(os.getpid(), 9)", AssertionError),
}


@pytest.mark.slow
@pytest.mark.parametrize(("code", "expected"), CASES.values(), ids=CASES)
def test_program_failure_counts_as_timing_only_if_nothing_else_failed(code, expected):
    command = [sys.executable, "-c", PRELUDE + code]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process,
        pytest.raises(AssertionError) as caught,
    ):
        finish(process)

    assert caught.type is expected
