"""Programs that fork: while they hold a lock, during requests, and in a signal handler."""

from __future__ import annotations

import faulthandler
import functools
import json
import os
import select
import signal
import sys
import time
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from redbolt import LockLost, LockNotOwned
from redbolt._base.clock import now_ns
from tests.support.clients import SLACK, raw
from tests.support.programs import main
from tests.support.programs.failures import ChildFailed
from tests.support.programs.lease_checks import check_held
from tests.support.programs.lock_factories import lock_on
from tests.support.timing_checks import TimingFailure, timing_check


def fork(
    body: Callable[[], object], end: Callable[[int], NoReturn] = sys.exit, limit: float = 8
) -> tuple[int, int]:
    """Fork. The child runs ``body``, writes the result to a pipe, and exits by calling ``end``. It is killed
    after ``limit`` seconds (x SLACK).

    Returns:
        The child's pid, and the pipe.
    """
    read, write = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns if a threaded process forks
        pid = os.fork()
    if pid:
        os.close(write)
        return pid, read
    signal.alarm(int(limit * SLACK))  # ends a child that hangs
    os.close(read)
    os.write(write, json.dumps(body()).encode())
    os.close(write)
    end(0)


def check_exit(code: int | None) -> None:
    """Fail unless a child has exited with code 0. The code is negative if a signal killed the child."""
    if code == 1:
        raise ChildFailed
    assert code == 0, code


def child_result(child: tuple[int, int], may_hang: bool = False) -> Any:
    """The result that the child sent. Fails unless the child exited with code 0.

    Args:
        may_hang: whether a stall of the parent before the fork can make the child hang.
    """
    pid, read = child
    data = b""
    while chunk := os.read(read, 65536):
        data += chunk
    os.close(read)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if may_hang and code == -signal.SIGALRM:
        raise TimingFailure("the child hangs")
    check_exit(code)
    return json.loads(data)


def while_holding(urls: list[str], engine_kind: str, thread_local: bool) -> None:
    """The parent keeps the lock, whatever the child does with the lock object."""
    lock = lock_on(urls, engine_kind, thread_local=thread_local)
    lock.acquire()
    assert lock.owned()
    for url in urls:
        raw(url, "CONFIG", "RESETSTAT")
    connections = [client_addresses(url) for url in urls]

    def child() -> bool:
        assert not lock.held
        assert lock.left() == 0.0
        assert not lock.owned()
        for operation in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            try:
                operation()
            except LockNotOwned as error:
                outcome = type(error), "parent" in str(error)
            else:
                raise AssertionError("the child released or extended its parent's lock")
            assert outcome == (LockNotOwned, True)
        for url in urls:
            commands = raw(url, "INFO", "commandstats")
            assert not {
                f"cmdstat_{name}" for name in ("set", "eval", "evalsha", "delifeq", "getrange")
            } & set(commands)
        assert lock.acquire(blocking=False) is False
        assert lock.locked()
        with lock_on(urls, engine_kind, "the child's own") as own:
            assert own.owned()
            own.extend(1)
        return True

    assert child_result(fork(child)) is True
    assert lock.held
    assert lock.owned()
    assert lock.extend(1)
    for url, before in zip(urls, connections, strict=True):
        assert before <= client_addresses(url)  # the parent's connection is unchanged and still works
    lock.release()
    assert lock.acquire(blocking=False)
    lock.release()


def renewed_in_a_child(urls: list[str], engine_kind: str, timeout: float) -> None:
    """Parent and child each hold a renewed lock for several leases."""
    parent_lock = lock_on(urls, engine_kind, "parent", timeout, renew=True)
    parent_lock.acquire()
    time.sleep(timeout)  # wait for a renewal, so that the watchdog is running at the fork

    def child() -> bool:
        lock = lock_on(urls, engine_kind, "child", timeout, renew=True)
        lock.acquire()
        time.sleep(3 * timeout)
        check_held(lock.lease)
        with timing_check(LockLost):
            assert lock.owned()
            lock.release()
        return True

    assert child_result(fork(child)) is True
    check_held(parent_lock.lease)
    with timing_check(LockLost):
        assert parent_lock.owned()
        parent_lock.release()


def client_addresses(url: str) -> set[str]:
    """The addresses of all connections except the one that runs CLIENT LIST."""
    clients = raw(url, "CLIENT", "LIST")
    text = clients.decode() if isinstance(clients, bytes) else str(clients)
    return {line.split("addr=")[1].split()[0] for line in text.splitlines() if "cmd=client" not in line}


def then_take_over(urls: list[str], engine_kind: str) -> None:
    """The child acquires the lock with the inherited lock object after the parent has released it."""
    lock = lock_on(urls, engine_kind, sleep=0.005)
    lock.acquire()

    def child() -> str:
        with lock:
            assert lock.lease is not None
            return lock.lease.token.decode()

    started = fork(child)
    assert lock.lease is not None
    token = lock.lease.token.decode()
    assert not select.select([started[1]], [], [], 0.05)[0]  # the child waits
    lock.release()
    assert child_result(started) != token
    with lock:
        pass


def with_grandchild(urls: list[str], engine_kind: str) -> None:
    """A grandchild does not own the locks of its parent or grandparent."""
    lock = lock_on(urls, engine_kind)
    lock.acquire()

    def grandchild() -> bool:
        assert not lock.held
        with lock_on(urls, engine_kind, "grandchild"):
            return True

    def child() -> bool:
        own = lock_on(urls, engine_kind, "child")
        own.acquire()
        assert child_result(fork(grandchild))
        assert own.owned()
        own.release()
        return True

    assert child_result(fork(child))
    assert lock.owned()
    lock.release()


def tokens(urls: list[str], engine_kind: str, children: int) -> None:
    """Random bytes that were read before a fork are used by one process only, so no two tokens are equal."""

    def collect_tokens(name: str) -> list[str]:
        collected = []
        for i in range(20):
            with lock_on(urls, engine_kind, f"{name} {i}") as lock:
                assert lock.lease is not None
                collected.append(lock.lease.token.decode())
        return collected

    with lock_on(urls, engine_kind, "first"):
        pass
    started = [fork(functools.partial(collect_tokens, f"child {i}")) for i in range(children)]
    all_tokens = collect_tokens("parent")
    for child in started:
        all_tokens += child_result(child)
    assert len(set(all_tokens)) == len(all_tokens) == 20 * (children + 1)


def in_a_handler(urls: list[str], engine_kind: str, waiting: bool) -> None:
    """A signal handler forks: during a request, which then belongs to the parent only, or between two
    requests.
    """
    parent = os.getpid()
    children: list[int] = []
    forked_at_ns: list[int] = []

    def handler(number: int, frame: object) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            if pid := os.fork():
                children.append(pid)
                print("forked", flush=True)
            else:
                forked_at_ns.append(now_ns())
                faulthandler.dump_traceback_later(5 * SLACK, exit=True)

    lock = lock_on(urls, engine_kind, sleep=0.3, node_timeout=5)
    with lock:  # opens the connections
        pass
    signal.signal(signal.SIGALRM, handler)
    print("ready", flush=True)
    sys.stdin.readline()
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    try:
        lock.acquire()
    except BaseException as error:
        if os.getpid() == parent:
            raise
        if waiting:
            raise TimingFailure("the signal came during a request") from error
        os._exit(0)  # expected in the child: the request in flight at the fork belongs to the parent
    assert lock.held
    assert lock.owned()
    assert lock.lease is not None
    own = lock.lease._ttl_set_ns > max(forked_at_ns, default=0)
    lock.release()
    if os.getpid() != parent:
        # Unlike os._exit, sys.exit lets the watchdog remove the child's entry from the server-side queue.
        sys.exit(0 if own else 1)  # the child may only hold a lease that it requested after the fork
    (pid,) = children
    check_exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


if __name__ == "__main__":
    main(globals())
