"""Programs that fork while they hold renewed locks, with Python's functions or in C, unnoticed by Python."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from typing import Any

import redbolt
from redbolt import LockLost, LockNotOwned, ReentrantLock
from redbolt._base import clock as _clock
from redbolt._base import process as _process
from tests.support.clients import SLACK, eventually, fd_count, open_descriptors, open_sockets, thread_count
from tests.support.monitor import Monitor
from tests.support.programs import main
from tests.support.programs.forks import check_exit, child_result, client_addresses, fork
from tests.support.programs.lease_checks import check_held
from tests.support.programs.lock_factories import lock_on
from tests.support.timing_checks import timing_check

LEASE = 0.4 * SLACK
DELETES = {"DEL", ".DEL", "DELEX", ".DELEX", "DELIFEQ", ".DELIFEQ", ".HDEL", "UNLINK"}


class Address:
    """The attributes of a server that a `Monitor` needs."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.host, _, port = url.removeprefix("redis://").partition(":")
        self.port = int(port)


def make_lock(lock_type: str, urls: list[str], engine_kind: str, name: str = "name", **options: Any) -> Any:
    """Make a renewed lock with a lease of `LEASE`."""
    options = {"timeout": LEASE, "renew": True, "node_timeout": 2 * SLACK, **options}
    if lock_type == "ReentrantLock":
        return ReentrantLock(urls[0], name, engine=engine_kind, **options)
    return lock_on(urls, engine_kind, name, **options)


def descriptors() -> set[str]:
    """The open file descriptors of this process, each as its number and its target."""
    return {f"{fd} {status.st_dev}:{status.st_ino}" for fd, status in open_descriptors().items()}


def renewal_count(lock: Any) -> int:
    """How often the lease of a lock was renewed."""
    return int(lock.lease.renewal.renewed)


def assert_renewed_for(lock: Any, leases: int) -> None:
    """Check that a lock is renewed for ``leases`` lease lengths, and is still held after that."""
    lease = lock.lease
    ends_ns = _clock.now_ns() + int(leases * LEASE * 1e9)
    eventually(lambda: _clock.now_ns() >= ends_ns or not lease.held, leases * LEASE + 5)
    assert lock.lease is lease
    check_held(lease)
    with timing_check():
        assert renewal_count(lock) >= leases
        assert lock.owned()


def assert_refused(lock: Any, parent_holds_until_ns: int) -> None:
    """Check that a child cannot acquire the lock while its parent's lease is valid."""
    got = lock.acquire(blocking=False)
    assert not (got and _clock.now_ns() < parent_holds_until_ns), "parent and child both hold the lock"
    with timing_check():
        assert got is False


def by_multiprocessing(body: Callable[[], Any]) -> Callable[[], Any]:
    """Run ``body`` in a multiprocessing child. The returned function waits for the result."""
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(False)

    def run() -> None:
        signal.alarm(int(20 * SLACK))
        writer.send(body())

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns if a threaded process forks
        child = context.Process(target=run)
        child.start()
    writer.close()

    def wait() -> Any:
        with contextlib.suppress(EOFError):  # the child died without a result; `check_exit` reports it
            sent = reader.recv()
        child.join()
        check_exit(child.exitcode)
        return sent

    return wait


def by_fork(body: Callable[[], Any]) -> Callable[[], Any]:
    """Like `by_multiprocessing`, but with os.fork; the child exits normally, through `sys.exit`."""
    return functools.partial(child_result, fork(body))


FORK_METHODS = {"os.fork": by_fork, "multiprocessing": by_multiprocessing}
HELD_AT_EXIT: list[Any] = []  # keeps locks alive until the exit; dropping a held lock would warn


def while_renewed(lock_type: str, urls: list[str], engine_kind: str, api: str, holder: str) -> None:
    """The parent keeps the lock and renews it. The child does not own it, but can acquire its own locks.

    The holder is the thread that forks, or another thread, which does not exist in the child.
    """
    before = descriptors()
    lost: list[str] = []
    lock = make_lock(lock_type, urls, engine_kind, on_lost=lambda lease, reason: lost.append(reason))
    done, taken = threading.Event(), threading.Event()
    leases: list[Any] = []

    def check_and_release() -> None:
        count = renewal_count(lock)
        eventually(lambda: renewal_count(lock) > count)  # renewal continues after the fork
        with timing_check(LockLost):
            assert lock.owned()
            lock.release()

    def hold() -> None:
        assert lock.acquire()
        leases.append(lock.lease)
        taken.set()
        done.wait()
        check_and_release()

    if holder == "another thread":
        thread = threading.Thread(target=hold, daemon=True)  # a daemon cannot block the exit after a failure
        thread.start()
        assert taken.wait(10 * SLACK)
    else:
        assert lock.acquire()
        leases.append(lock.lease)
    lease = leases[0]
    eventually(lambda: lease.renewal.renewed >= 2)
    library_fds = descriptors() - before
    assert library_fds
    monitors = [Monitor(Address(url)) for url in urls]
    connections = [client_addresses(url) for url in urls]
    valid_until_ns = lease.renewal.valid_until_ns
    check_held(lease)

    def child() -> list[str]:
        assert not lease.held
        left = descriptors() & library_fds
        assert not left, left
        assert lease.left() == 0.0
        assert not lock.held
        assert lock.left() == 0.0
        assert lease.lost.is_set()
        assert lease.lost.wait()
        assert "parent" in lease.lost.reason
        if holder != "another thread":
            assert lock.lost.is_set()
        assert not lock.owned()
        for operation in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            try:
                operation()
            except LockNotOwned as error:
                error_type = type(error)
            else:
                raise AssertionError("the child released or extended its parent's lock")
            assert error_type is LockNotOwned
        assert [client_addresses(url) for url in urls] == connections  # the child has opened no connections
        with timing_check():
            assert not lost
        assert_refused(lock, valid_until_ns)
        own = make_lock(lock_type, urls, engine_kind, "the child's own")
        assert own.acquire()
        assert_renewed_for(own, 3)
        again = make_lock(lock_type, urls, engine_kind, "the child's second")
        with timing_check(LockLost), again:
            token = again.lease.token.decode()
        HELD_AT_EXIT.append(own)
        return [own.lease.token.decode(), token]

    sent = FORK_METHODS[api](child)()
    check_held(lease)
    with timing_check():
        assert not lost
    tokens = {*sent, lease.token.decode()}
    assert len(tokens) == 3
    if lock_type == "ReentrantLock":
        assert len({token.rpartition(":")[0] for token in tokens}) == 2  # one client id per process
    for monitor in monitors:
        deletes = [arguments for name, *arguments in monitor.seen() if name in DELETES]
        assert not any("name" in arguments or lease.token.decode() in arguments for arguments in deletes), (
            deletes
        )
        monitor.close()
    if holder == "another thread":
        done.set()
        thread.join()
    else:
        check_and_release()
    with timing_check():
        assert lost == []


def hold_until_lost(lock: redbolt.Lock, stop: threading.Event) -> int:
    """Release a held lock when it is lost or ``stop`` is set. Returns how often it was renewed."""
    lease = lock.lease
    assert lease is not None
    while not stop.is_set() and not lease.lost.wait(0.02):
        pass
    assert lease.renewal is not None
    renewed = lease.renewal.renewed

    with contextlib.suppress(redbolt.LockError):
        lock.release()
    return renewed


def lock_in_the_child(urls: list[str], engine_kind: str) -> bool:
    for lock_urls in (urls, urls[:1]):
        with lock_on(lock_urls, engine_kind, f"child {os.getpid()}", node_timeout=2, renew=True) as lock:
            assert lock.held
    redbolt.close()
    return True


def at_any_moment(urls: list[str], engine_kind: str, times: int) -> None:
    """Fork while other threads send requests and while leases that are about to expire are renewed."""
    # Complete all imports before the first fork.
    with timing_check(LockLost), make_lock("", urls, engine_kind) as first:
        eventually(lambda: renewal_count(first))
    redbolt.close()
    eventually(lambda: not open_sockets())
    before = fd_count(), thread_count()
    stop = threading.Event()
    problems: list[str] = []
    counts = [0] * 6

    def work(number: int) -> None:
        lock_urls = urls if number % 2 else urls[:1]
        try:
            while not stop.is_set():
                with lock_on(lock_urls, engine_kind, f"busy {number}", node_timeout=2) as lock:
                    lock.extend(1)
                counts[number] += 1
        except BaseException:
            problems.append(traceback.format_exc())

    def hold_renewed(number: int) -> None:
        """Hold a lock until its renewal fails; repeat."""
        lock_urls = urls if number % 2 else urls[:1]
        lock = lock_on(lock_urls, engine_kind, f"kept {number}", 0.09, renew=True, node_timeout=2)
        try:
            while not stop.is_set():
                if lock.acquire(blocking_timeout=1):
                    counts[number] += hold_until_lost(lock, stop)
        except BaseException:
            problems.append(traceback.format_exc())

    threads = [
        threading.Thread(target=hold_renewed if number >= 2 else work, args=(number,)) for number in range(6)
    ]
    for thread in threads:
        thread.start()

    child = functools.partial(lock_in_the_child, urls, engine_kind)
    for i in range(times):
        time.sleep(random.uniform(0, 0.005))
        end = os._exit if i % 10 else sys.exit  # os._exit is faster
        assert child_result(fork(child, end)) is True  # type: ignore[arg-type]
    stop.set()
    for thread in threads:
        thread.join()
    assert not problems, problems[0]
    with timing_check():
        assert all(count >= 5 for count in counts), counts
    redbolt.close()
    eventually(
        lambda: fd_count() <= before[0] and thread_count() <= before[1],
        5,
        f"descriptors and threads are back at {before}",
    )


# ---- fork in C, with the GIL held: neither Python nor redbolt is notified ----


_libc = ctypes.PyDLL(None)


def fork_in_c(body: Callable[[], Any]) -> tuple[int, int]:
    """Like `fork`, but Python does not notice the fork. In the child only the forking thread may be used."""
    read, write = os.pipe()
    pid = _libc.fork()
    if pid:
        os.close(write)
        return pid, read
    code = 1
    try:
        signal.alarm(int(20 * SLACK))
        os.write(write, json.dumps(body()).encode())
        code = 0
    except BaseException:
        os.write(2, traceback.format_exc().encode())
    os._exit(code)


def forked_in_c(lock_type: str, urls: list[str], engine_kind: str, times: int) -> None:
    """A child forked in C does not own its parent's lock, and has its own client id and connections."""
    before = descriptors()
    lock = make_lock(lock_type, urls, engine_kind, timeout=1 * SLACK)
    assert lock.acquire()
    lease = lock.lease
    eventually(lambda: lease.renewal.renewed >= 2)
    library_fds = descriptors() - before
    parent = _process.generation
    assert library_fds

    def child() -> str:
        assert not lock.held
        assert not descriptors() & library_fds, descriptors() & library_fds
        assert lease.lost.is_set()
        assert lock.left() == 0.0
        assert _process.generation != parent
        for operation in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            try:
                operation()
            except LockNotOwned as error:
                error_type = type(error)
            else:
                raise AssertionError("the child released or extended its parent's lock")
            assert error_type is LockNotOwned
        assert_refused(lock, valid_until_ns)
        own = make_lock(lock_type, urls, engine_kind, f"child {os.getpid()}", timeout=0.1 * SLACK)
        assert own.acquire()
        eventually(lambda: renewal_count(own))  # renewed by the child's own watchdog
        token = own.lease.token.decode()
        with timing_check(LockLost):
            own.release()
        return str(token)

    def is_between_renewals() -> bool:
        """Whether the last renewal has ended and the next one is not due yet. Otherwise Python itself may
        hang in the child, if another thread was waiting for the GIL during the fork.
        """
        return 0.02 * SLACK < (_clock.now_ns() - lease._ttl_set_ns) / 1e9 < 0.2 * SLACK

    tokens = [lease.token.decode()]
    for _ in range(times):
        eventually(is_between_renewals)
        valid_until_ns = lease.renewal.valid_until_ns
        tokens.append(child_result(fork_in_c(child), may_hang=True))
        check_held(lease)
    assert len(set(tokens)) == times + 1
    if lock_type == "ReentrantLock":
        assert len({token.rpartition(":")[0] for token in tokens}) == times + 1
    count = renewal_count(lock)
    eventually(lambda: renewal_count(lock) > count)
    with timing_check(LockLost):
        assert lock.owned()
        lock.release()


def without_a_lease(urls: list[str], engine_kind: str) -> None:
    """A child forked in C opens its own connections even for calls that need no lease, such as `locked`."""
    with redbolt.RedLock(urls, "name", engine=engine_kind, node_timeout=2 * SLACK) as lock:
        before = [client_addresses(url) for url in urls]

        def child() -> list[bool]:
            locked = lock.locked()
            grant = lock.lock("by key", 5000)
            assert grant["token"] is not None
            # The child opens its own connections:
            eventually(
                lambda: all(client_addresses(url) - old for url, old in zip(urls, before, strict=True))
            )
            return [locked, grant["validity"], lock.unlock("by key", grant["token"])]

        for _ in range(3):
            assert all(child_result(fork_in_c(child)))
        assert lock.owned()


# ---- a server that loads the application before it forks its workers ----


if __name__ == "__main__":
    main(globals())
