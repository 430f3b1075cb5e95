"""A program that uses the pure engine exits without a warning."""

import subprocess
import sys

PROGRAM = """
import sys, threading, redbolt
lock = redbolt.Lock(sys.argv[1], "name", 5, engine="pure")
lock.locked()
redbolt.close()
lock.locked()
redbolt._pure.agent.AGENT.hurry()
for thread in set(threading.enumerate()) - {threading.current_thread()}:
    thread.join(20)
"""


def test_a_connection_that_outlives_the_agent_thread_causes_no_resource_warning(valkey):
    command = sys.executable, "-W", "error", "-c", PROGRAM, valkey.url
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
