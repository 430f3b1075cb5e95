"""Leases when the holder's process is stopped, the machine is suspended, or the wall clock jumps."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from redbolt import LockLost
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.monitor import Monitor
from tests.support.programs import expect, finish, program, send_line
from tests.support.programs.failures import failure
from tests.support.programs.lock_factories import lock_on
from tests.support.timing_checks import timing_check

LEASE = 0.3 * SLACK
CONTENDER_TTL_MS = 10_000
"""The TTL of the key that the contender writes."""


def read_line(process: subprocess.Popen[str]) -> str:
    """The next line that the program writes."""
    assert process.stdout is not None
    text = process.stdout.readline()
    if not text:
        output, errors = process.communicate()
        raise failure(f"the program has exited:\n{output}{errors}", process.returncode, errors)
    return text.strip()


def stop_process(process: subprocess.Popen[str]) -> None:
    """Stop all threads of a process."""
    os.kill(process.pid, signal.SIGSTOP)
    assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])


class Contender:
    """A client that acquires the lock on all nodes as soon as it is free, and checks the old holder."""

    def __init__(self, urls: list[str], monitors: list[Monitor]) -> None:
        self._urls = urls
        self._monitors = monitors

    def acquire(self) -> None:
        """Wait until the lock is free, and acquire it."""
        eventually(lambda: all(raw(url, "PTTL", "name") == -2 for url in self._urls), 5 * LEASE + 2)
        for monitor in self._monitors:
            monitor.seen()
        self._since = time.monotonic()
        for url in self._urls:
            with timing_check():
                assert raw(url, "SET", "name", "the contender's", "NX", "PX", CONTENDER_TTL_MS)

    def verify_and_release(self, token: str) -> None:
        """Check that the old holder has not changed the key, nor tried to restore its own; then delete it."""
        for url in self._urls:
            assert raw(url, "GET", "name") == b"the contender's"
            ttl_ms = raw(url, "PTTL", "name")
            elapsed_ms = (time.monotonic() - self._since) * 1000
            assert CONTENDER_TTL_MS - elapsed_ms - 5 <= ttl_ms <= CONTENDER_TTL_MS
        for monitor in self._monitors:
            for command, *arguments in monitor.seen():
                if token in arguments:
                    # A renewal that was in flight at the stop is harmless, but a restore (SET NX) is not.
                    assert command != "SET" or "NX" not in arguments, arguments
        for url in self._urls:
            assert raw(url, "DEL", "name") == 1

    def assert_stays_free(self) -> None:
        """Check that no key was restored."""
        assert [raw(url, "EXISTS", "name") for url in self._urls] == [0] * len(self._urls)


def check_loss_report(report: dict[str, Any]) -> None:
    """Check that a holder that was stopped for longer than its lease notices the loss at once."""
    assert not report["held"]
    assert report["left"] == 0
    assert report["lost"]
    assert report["reason"] in ("it ran out", "no quorum of nodes answered a renewal in time")
    with timing_check():
        assert set(report["late"]) == {"wait", "on_lost"}
        for name, late in report["late"].items():
            assert late < 0.05 + 0.1 * SLACK, (name, late)


def stall_holder(engine_kind: str, nodes: LocalNodes, size: int, rounds: int, hog: bool) -> None:
    """Stall a holder until a contender has acquired the lock, several times."""
    urls = [node.url for node in nodes][:size]
    with ExitStack() as stack:
        monitors = [stack.enter_context(Monitor(node)) for node in list(nodes)[:size]]
        contender = Contender(urls, monitors)
        process = stack.enter_context(
            program(
                "pauses_and_clock_steps",
                "pause_beyond_lease",
                urls=urls,
                engine_kind=engine_kind,
                lease=LEASE,
                rounds=rounds,
                hog=hog,
            )
        )
        for _ in range(rounds):
            token = read_line(process)
            if hog:
                send_line(process)
                contender.acquire()
            else:
                time.sleep(random.uniform(0, LEASE))  # stop at a random point in the renewal cycle
                stop_process(process)
                stopped = time.monotonic()
                contender.acquire()
                time.sleep(max(0, stopped + 1.2 * LEASE - time.monotonic()))
                os.kill(process.pid, signal.SIGCONT)
            check_loss_report(json.loads(read_line(process)))
            contender.verify_and_release(token)
            send_line(process)
        finish(process, may_lose="name")
        contender.assert_stays_free()


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3], ids=["Lock", "RedLock"])
def test_holder_stopped_for_longer_than_its_lease_reports_the_loss_on_resuming(
    engine_kind: str, valkeys: LocalNodes, size: int
) -> None:
    stall_holder(engine_kind, valkeys, size, 5, hog=False)


@pytest.mark.timing
@pytest.mark.slow
def test_pure_engine_reports_a_loss_if_the_watchdog_is_starved_of_the_gil(valkeys: LocalNodes) -> None:
    """The pure engine cannot renew without the GIL. Afterwards it leaves the contender's lock alone."""
    stall_holder("pure", valkeys, 3, 3, hog=True)


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("size", [1, 5], ids=["Lock", "RedLock"])
def test_waiter_acquires_the_lock_within_a_ttl_after_the_holder_is_killed(
    engine_kind: str, valkeys: LocalNodes, size: int
) -> None:
    """Renewal ends with the holder's process, so the lease expires."""
    urls = [node.url for node in valkeys][:size]
    ttl = 2 * SLACK  # long enough that a machine stall cannot make the live holder's lease expire
    with program(
        "pauses_and_clock_steps", "hold", urls=urls, engine_kind=engine_kind, timeout=ttl
    ) as process:
        expect(process, "held")
        lock = lock_on(urls, engine_kind, timeout=5, node_timeout=2 * SLACK)
        assert not lock.acquire(blocking=False)
        acquired_at: list[float] = []

        def wait() -> None:
            with lock:
                acquired_at.append(time.monotonic())

        waiting = threading.Thread(target=wait)
        waiting.start()
        eventually(lambda: lock._wait_queue.waiters)
        process.kill()
        killed = time.monotonic()
        waiting.join(10 * SLACK)
        with timing_check():
            assert acquired_at
            assert acquired_at[0] - killed <= ttl + 0.3 * SLACK


# ---- a suspended machine: the clock of the library is moved ----


@pytest.mark.parametrize("size", [1, 3], ids=["Lock", "RedLock"])
def test_lease_is_lost_after_a_suspend_longer_than_its_ttl(
    engine_kind: str, valkeys: LocalNodes, clock: Callable[[float], None], size: int
) -> None:
    urls = [node.url for node in valkeys][:size]
    loss_reasons: list[str] = []
    lock = lock_on(
        urls,
        engine_kind,
        timeout=30,
        renew=True,
        node_timeout=2 * SLACK,
        on_lost=lambda lease, reason: loss_reasons.append(reason),
    )
    assert lock.acquire()
    lost, notified = lock.lost, threading.Event()
    assert lock.lease is not None
    token, renewal = lock.lease.token.decode(), lock.lease.renewal
    assert renewal is not None

    def wait() -> None:
        if lost.wait():
            notified.set()

    waiting = threading.Thread(target=wait)
    waiting.start()
    with Monitor(valkeys[0]) as monitor:
        clock(31)
        assert not lock.held
        assert lost.is_set()
        assert lock.left() == 0
        assert notified.wait(5 * SLACK)
        waiting.join()
        eventually(lambda: loss_reasons == [lost.reason])
        assert lost.reason == "it ran out"
        eventually(lambda: renewal.lost)
        clock(-31)  # a lost lease stays lost, even if the clock goes back
        assert not lock.held
        assert lost.is_set()
        with pytest.raises(LockLost):
            lock.release()
        seen = [arguments for arguments in monitor.seen() if token in arguments]
        # The lost lease was neither renewed nor restored; both would use SET.
        assert not [arguments for arguments in seen if arguments[0] == "SET"], seen
    eventually(lambda: raw(urls[0], "EXISTS", "name") == 0)  # the failed release still deletes the key


# ---- the wall clock ----


SHIM = r"""
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t none, *shift = &none;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("WALL_CLOCK_SHIFT");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *found = mmap(0, 8, PROT_READ, MAP_SHARED, fd, 0);
    if (found != MAP_FAILED) shift = found;
    close(fd);
}

int clock_gettime(clockid_t id, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, id, now);
    if (!result && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) now->tv_sec += *shift;
    return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    now->tv_sec = exact.tv_sec;
    now->tv_usec = exact.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *now) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (now) *now = exact.tv_sec;
    return exact.tv_sec;
}
"""


@pytest.fixture(scope="module")
def shim(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A library for LD_PRELOAD that moves the wall clock of a program by the number of seconds in a file."""
    compiler = shutil.which("cc")
    if compiler is None or not sys.platform.startswith("linux"):
        pytest.skip("preloading a C library needs Linux and a C compiler")
    folder = tmp_path_factory.mktemp("shim")
    source = folder / "shim.c"
    source.write_text(SHIM)
    library = str(folder / "shim.so")
    subprocess.run([compiler, "-shared", "-fPIC", "-O1", "-o", library, str(source)], check=True)
    return library


def with_shim(shim, folder):
    shift = folder / "shift"
    shift.write_bytes(bytes(8))
    return {
        "LD_PRELOAD": " ".join(filter(None, [os.environ.get("LD_PRELOAD"), shim])),
        "WALL_CLOCK_SHIFT": str(shift),
    }


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.parametrize("database", ["postgresql", "mariadb"])
def test_wall_clock_jumps_do_not_stop_the_renewal_of_an_sql_lock(database, shim, tmp_path, request):
    environment = with_shim(shim, tmp_path)
    arguments = {"url": request.getfixturevalue(database).url, "path": environment["WALL_CLOCK_SHIFT"]}
    scenario = "step_wall_clock_with_sql_lock"
    with program("pauses_and_clock_steps", scenario, environment=environment, **arguments) as process:
        finish(process)


@pytest.mark.slow
@pytest.mark.parametrize("with_waiters", [False, True], ids=["holder", "waiters"])
def test_wall_clock_jumps_do_not_affect_leases_waits_or_renewals(
    engine_kind: str, with_waiters: bool, valkeys: LocalNodes, shim: str, tmp_path: Path
) -> None:
    """The wall clock jumps one hour forward, then two hours back."""
    if with_waiters and engine_kind == "pure" and not sysconfig.get_config_var("HAVE_SEM_CLOCKWAIT"):
        pytest.skip("this Python times the waits of its locks by the wall clock; see docs/not-guaranteed.md")
    environment = with_shim(shim, tmp_path)
    urls = [node.url for node in valkeys][:3]
    with program(
        "pauses_and_clock_steps",
        "step_wall_clock",
        environment=environment,
        urls=urls,
        engine_kind=engine_kind,
        path=environment["WALL_CLOCK_SHIFT"],
        with_waiters=with_waiters,
    ) as process:
        finish(process)
