"""A thread that is being started when the program ends does not first run during finalization."""

import socket
import sys

import pytest

from tests.support.preload import program_runner
from tests.support.processes import needs_preload

pytestmark = needs_preload
only_if_affected = pytest.mark.skipif(
    sys.version_info >= (3, 11, 6) and sys.version_info[:3] != (3, 12, 0),
    reason="this Python ends a late thread itself",
)
starts_threads_at_exit = pytest.mark.skipif(
    sys.version_info[:2] == (3, 12), reason="Python 3.12 starts no thread at exit"
)

# Like a busy machine, delays the first run of each Python thread. Reports a thread that runs too late, since
# that does not crash every time.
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
# `atexit` frees its handlers in order. One that is registered meanwhile comes last, even after redbolt's.
START_FROM_A_FINALIZER = """
import atexit, sys, threading
from redbolt._base.background import start_helper_thread

is_exiting, has_run = threading.Event(), threading.Event()

def start():
    is_exiting.wait()
    start_helper_thread(has_run.set, "late")

class Handler:
    def __call__(self):
        pass

class Waiting(Handler):
    def __del__(self):
        is_exiting.set()
        print("has run:", has_run.wait(float(sys.argv[2])))

class Postponing(Handler):
    def __del__(self):
        atexit.register(Waiting())

threading.Thread(target=start, daemon=True).start()
atexit.register(globals()[sys.argv[1]]())
"""
SIDE_THREAD_BEFORE_EXIT = """
import gevent.monkey; gevent.monkey.patch_all()
from redbolt._base.background import BackgroundThread

BackgroundThread(lambda: None, "late").start()
print("ended")
"""
THREAD_OF_AN_EXIT_HANDLER = """
import atexit, threading
from redbolt._base.background import start_helper_thread

def flush():
    has_run = threading.Event()
    start_helper_thread(has_run.set, "late")
    print("has run:", has_run.wait(20))

atexit.register(threading.Timer(0.1, flush).start)
"""


@pytest.fixture(scope="module")
def output_with_slow_starts(tmp_path_factory):
    return program_runner(SLOW_START_SOURCE, tmp_path_factory.mktemp("slow_start"))


@only_if_affected
def test_the_exit_waits_for_the_thread_of_a_sentinel_lookup(output_with_slow_starts, engine_kind):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"sentinel://127.0.0.1:{reserved.getsockname()[1]}/main"
        assert output_with_slow_starts(LOOKUP_BEFORE_EXIT, url, engine_kind) == "ended\n"


@only_if_affected
def test_the_exit_waits_for_a_side_thread(output_with_slow_starts):
    pytest.importorskip("gevent")
    assert output_with_slow_starts(SIDE_THREAD_BEFORE_EXIT) == "ended\n"


@only_if_affected
@starts_threads_at_exit
def test_no_thread_is_started_after_that_wait(output_with_slow_starts):
    assert output_with_slow_starts(START_FROM_A_FINALIZER, "Postponing", "0.1") == "has run: False\n"


@starts_threads_at_exit
def test_threads_are_started_while_atexit_frees_the_program_s_handlers(output_with_slow_starts):
    assert output_with_slow_starts(START_FROM_A_FINALIZER, "Waiting", "20") == "has run: True\n"


def test_a_replaced_atexit_register_is_not_called_at_exit(output_with_slow_starts):
    assert output_with_slow_starts("import atexit, redbolt; atexit.register = print") == ""


@pytest.mark.skipif(sys.version_info < (3, 15), reason="only Python 3.15 waits for such a thread")
def test_a_thread_of_an_exit_handler_can_start_threads(output_with_slow_starts):
    assert output_with_slow_starts(THREAD_OF_AN_EXIT_HANDLER) == "has run: True\n"
