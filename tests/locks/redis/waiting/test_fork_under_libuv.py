"""gevent's libuv loop aborts if a descriptor that it watches is closed without its knowledge."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import gevent.monkey; gevent.monkey.patch_all()
import os, sys, gevent, redbolt
from redbolt._redis.engine import thread_tracker
from tests.support.clients import eventually

holder, waiter = redbolt.Lock(sys.argv[1], "name"), redbolt.Lock(sys.argv[1], "name")
assert holder.acquire()
gevent.spawn(waiter.acquire)
eventually(lambda: any(tracker._pipe for tracker in thread_tracker._trackers))
if not (child := os.fork()):
    gevent.sleep(0.01)  # runs the inherited loop
    os._exit(0)
os._exit(os.waitpid(child, 0)[1] != 0)
"""


@pytest.mark.slow
def test_child_survives_a_fork_while_a_greenlet_waits_for_a_lock(valkey):
    environment = os.environ | {"GEVENT_LOOP": "libuv"}
    subprocess.run([sys.executable, "-c", PROGRAM, valkey.url], env=environment, timeout=60, check=True)
