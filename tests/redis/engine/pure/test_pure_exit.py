"""The pure engine's watchdog ends, and its connections cause no warning at exit or when collected."""

import gc
import subprocess
import sys

import pytest

import redbolt
from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.protocol.commands import EXISTS
from redbolt._redis.pure.engine import Engine
from redbolt._redis.pure.watchdog import WATCHDOG
from tests.support.clients import eventually, watchdog_thread_ids

PROGRAM = """
import sys, threading, redbolt
lock = redbolt.Lock(sys.argv[1], "name", 5, engine="pure")
lock.locked()
redbolt.close()
lock.locked()
redbolt._redis.pure.watchdog.WATCHDOG.request_exit()
for thread in set(threading.enumerate()) - {threading.current_thread()}:
    thread.join(20)
"""


@pytest.mark.heavy
def test_a_connection_that_outlives_the_watchdog_thread_causes_no_resource_warning(valkey):
    command = sys.executable, "-W", "error", "-c", PROGRAM, valkey.url
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_connection_that_is_collected_with_its_engine_causes_no_resource_warning(valkey, recwarn):
    engine = Engine((redbolt.Node.from_url(valkey.url),))
    engine.request(engine.votes(), EXISTS, b"name", (), 1, 5 * 10**9)
    assert engine._pool.connections
    eventually(lambda: engine._pool.maintenance not in WATCHDOG._jobs)

    cycle = [engine]  # a reference cycle, as the traceback of a saved exception would create
    cycle.append(cycle)
    engine = cycle = None
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


def test_idle_watchdog_exits_after_the_clock_is_set_back(clock):
    clock(1_000_000)
    WATCHDOG.wake()  # as an address lookup does if it ends after `redbolt.close`
    eventually(lambda: now_ns() < WATCHDOG.wake_ns < NEVER)
    clock(-1_000_000)

    def has_exited():
        clock(1)
        return not watchdog_thread_ids("pure")

    eventually(has_exited)
