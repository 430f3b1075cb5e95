"""Native code that still runs after the interpreter has ended does not crash the process."""

import socket

import pytest

from tests.support.preload import program_runner
from tests.support.processes import needs_preload

pytestmark = needs_preload

# Keeps the process alive after the interpreter has ended. Like a busy machine, it delays two kinds of thread
# until then: new resolver threads, which alone are created detached, and threads whose wait has timed out.
SLOW_EXIT_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#define SIGNAL_CHECK_MS 50

typedef void *(*Body)(void *);
typedef struct { Body body; void *argument; } Start;
static atomic_int is_exiting, held_count, timed_out_count;

static void delay_until_exit(void) {
    while (!is_exiting && gettid() != getpid()) usleep(1000);
}

int count_timed_out_waits(void) { return timed_out_count; }

int poll(struct pollfd *fds, nfds_t count, int timeout_ms) {
    int (*real)(struct pollfd *, nfds_t, int) = dlsym(RTLD_NEXT, "poll");
    int ready = real(fds, count, timeout_ms);
    if (ready == 0 && timeout_ms == SIGNAL_CHECK_MS) {
        timed_out_count++;
        delay_until_exit();
    }
    return ready;
}

ssize_t recv(int fd, void *buffer, size_t size, int flags) {
    ssize_t (*real)(int, void *, size_t, int) = dlsym(RTLD_NEXT, "recv");
    ssize_t received = real(fd, buffer, size, flags);
    if (received < 0 && errno == EAGAIN && !(flags & MSG_DONTWAIT)) {
        timed_out_count++;
        delay_until_exit();
        errno = EAGAIN;
    }
    return received;
}

static void *start_late(void *argument) {
    Start *start = argument;
    delay_until_exit();
    return start->body(start->argument);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, Body body, void *argument) {
    int (*create)(pthread_t *, const pthread_attr_t *, Body, void *) = dlsym(RTLD_NEXT, "pthread_create");
    int state = PTHREAD_CREATE_JOINABLE;
    if (attributes) pthread_attr_getdetachstate(attributes, &state);
    if (state != PTHREAD_CREATE_DETACHED) return create(thread, attributes, body, argument);
    Start *start = malloc(sizeof(Start));
    *start = (Start){body, argument};
    held_count++;
    return create(thread, attributes, start_late, start);
}

__attribute__((destructor)) static void exit_slowly(void) {
    if (held_count) puts("a resolver thread began late");
    is_exiting = 1;
    usleep(300000);
}
"""
SENTINEL_LOOKUP = """
import contextlib, sys, redbolt

lock = redbolt.Lock(f"sentinel://127.0.0.1:{sys.argv[1]}/main", "name", engine="native", node_timeout=0.05)
with contextlib.suppress(redbolt.NodesUnavailable):
    lock.acquire(blocking=False)
"""
DAEMON_THREADS = """
import ctypes, socket, threading, time, redbolt

server = socket.create_server(("127.0.0.1", 0))
url = f"redis://127.0.0.1:{server.getsockname()[1]}"
for number in range(4):
    lock = redbolt.Lock(url, f"name {number}", 60, engine="native", node_timeout=20)
    threading.Thread(target=lock.acquire, daemon=True).start()
    connection, _ = server.accept()
    connection.recv(1)  # the thread now waits for a reply
    connection.detach()  # stays open until the process ends
while not ctypes.CDLL(None).count_timed_out_waits():
    time.sleep(0.001)
"""


@pytest.fixture(scope="module")
def run_with_slow_exit(tmp_path_factory):
    return program_runner(SLOW_EXIT_SOURCE, tmp_path_factory.mktemp("slow_exit"))


def test_a_sentinel_lookup_can_begin_after_the_interpreter_has_ended(run_with_slow_exit):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        output = run_with_slow_exit(SENTINEL_LOOKUP, str(reserved.getsockname()[1]))

    assert output == "a resolver thread began late\n"


def test_daemon_threads_can_wait_for_replies_after_the_interpreter_has_ended(run_with_slow_exit):
    assert run_with_slow_exit(DAEMON_THREADS) == ""
