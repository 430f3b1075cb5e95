"""A thread that is being started when the program ends does not first run during finalization."""

import os
import socket
import subprocess
import sys

import pytest

from tests.support.preload import preload_list
from tests.support.processes import needs_preload

pytestmark = needs_preload

# Like a busy machine, delays the first run of each Python thread. Reports a thread that runs too late, since
# that crashes only some versions of Python.
SLOW_START_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef void *(*Body)(void *);
typedef struct { Body body; void *argument; } Start;
static atomic_int delayed_count;

static void *start_late(void *argument) {
    Start *start = argument;
    int (*is_initialized)(void) = dlsym(RTLD_DEFAULT, "Py_IsInitialized");
    usleep(300000);
    if (!is_initialized()) dprintf(2, "a thread began during finalization\n");
    delayed_count--;
    return start->body(start->argument);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, Body body, void *argument) {
    int (*create)(pthread_t *, const pthread_attr_t *, Body, void *) = dlsym(RTLD_NEXT, "pthread_create");
    Dl_info origin;
    if (dladdr(body, &origin) && strstr(origin.dli_fname, "/_core."))
        return create(thread, attributes, body, argument);
    Start *start = malloc(sizeof(Start));
    *start = (Start){body, argument};
    delayed_count++;
    return create(thread, attributes, start_late, start);
}

int is_a_thread_delayed(void) { return delayed_count > 0; }

__attribute__((destructor)) static void exit_slowly(void) {
    while (delayed_count) usleep(1000);
}
"""
LOOKUP_BEFORE_EXIT = """
import contextlib, ctypes, sys, threading, time, redbolt

lock = redbolt.Lock(sys.argv[1], "name", engine=sys.argv[2], node_timeout=0.05)

def acquire():
    with contextlib.suppress(redbolt.NodesUnavailable):
        lock.acquire(blocking=False)

threading.Thread(target=acquire, daemon=True).start()
while not any(thread.name == "redbolt-discovery" for thread in threading.enumerate()):
    time.sleep(0.001)
while not ctypes.CDLL(None).is_a_thread_delayed():
    time.sleep(0.001)
print("ended")
"""
# `atexit` frees the object after it has freed redbolt's own handler, and just before finalization.
START_IN_THE_LAST_MOMENT = """
import atexit, sys, threading
from redbolt._base.background import start_helper_thread

is_exiting, has_run = threading.Event(), threading.Event()

def start():
    is_exiting.wait()
    start_helper_thread(has_run.set, "late")

class Last:
    def __call__(self):
        pass

    def __del__(self):
        is_exiting.set()
        print("has run:", has_run.wait(0.1))

threading.Thread(target=start, daemon=True).start()
atexit.register(Last())
"""
SIDE_THREAD_BEFORE_EXIT = """
import gevent.monkey; gevent.monkey.patch_all()
from redbolt._base.background import BackgroundThread

BackgroundThread(lambda: None, "late").start()
print("ended")
"""
START_IN_AN_EXIT_HANDLER = """
import atexit, threading

def last_handler():
    is_exiting.set()
    print("finished:", finished.wait(5))

atexit.register(last_handler)  # before the import, so it runs after redbolt's handlers

from redbolt._base.background import start_helper_thread

is_exiting, finished = threading.Event(), threading.Event()

def start():
    is_exiting.wait()
    try:
        start_helper_thread(finished.set, "late")
    except RuntimeError:  # Python 3.12 starts no thread at exit
        finished.set()

threading.Thread(target=start, daemon=True).start()
"""


@pytest.fixture(scope="module")
def output_with_slow_starts(tmp_path_factory):
    preload = preload_list(SLOW_START_SOURCE, tmp_path_factory.mktemp("slow_start"))
    environment = {**os.environ, "LD_PRELOAD": preload}

    def run(program, *arguments):
        command = [sys.executable, "-c", program, *arguments]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run


def test_the_exit_waits_for_the_thread_of_a_sentinel_lookup(output_with_slow_starts, engine_kind):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"sentinel://127.0.0.1:{reserved.getsockname()[1]}/main"
        assert output_with_slow_starts(LOOKUP_BEFORE_EXIT, url, engine_kind) == "ended\n"


def test_the_exit_waits_for_a_side_thread(output_with_slow_starts):
    pytest.importorskip("gevent")
    assert output_with_slow_starts(SIDE_THREAD_BEFORE_EXIT) == "ended\n"


def test_no_thread_is_started_after_that_wait(output_with_slow_starts):
    assert output_with_slow_starts(START_IN_THE_LAST_MOMENT) == "has run: False\n"


def test_threads_are_still_started_during_the_last_exit_handler(output_with_slow_starts):
    assert output_with_slow_starts(START_IN_AN_EXIT_HANDLER) == "finished: True\n"
