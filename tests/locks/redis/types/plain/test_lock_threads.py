"""Lock and RedLock, shared by threads or by tasks."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
import redbolt._base.retry
from redbolt import LockError, LockNotOwned, LockTimeout
from redbolt.local import LocalNode
from tests.locks.redis.types.plain.helpers import LockServers
from tests.support.actors import each_api_and_loop
from tests.support.clients import SLACK, eventually, raw
from tests.support.monitor import Monitor
from tests.support.requests import run_in_other_thread
from tests.support.timing_checks import timing_check
from tests.support.waiters import write_commands


@each_api_and_loop
def test_other_thread_cannot_see_extend_or_release_lease(servers: LockServers) -> None:
    lock = servers.lock()
    lock.acquire()
    servers.token(lock)
    with Monitor(servers.nodes[0]) as monitor:
        for operation in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned, match=r"held by (another|this caller)") as caught:
                run_in_other_thread(operation)
            assert type(caught.value) is LockNotOwned
        with pytest.raises(LockError, match="this caller already holds"):
            lock.acquire()
        assert write_commands(monitor.seen()) == []
    assert run_in_other_thread(lambda: lock.held) is False
    assert run_in_other_thread(lambda: lock.left()) == 0.0
    assert run_in_other_thread(lambda: lock.lease) is None
    assert run_in_other_thread(lock.owned) is False
    assert run_in_other_thread(lock.locked) is True
    assert run_in_other_thread(lambda: lock.acquire(blocking=False)) is False
    assert lock.owned()
    lock.release()

    def whole_cycle() -> bool:
        with lock:
            return lock.held

    assert run_in_other_thread(whole_cycle) is True


@pytest.mark.parametrize("thread_local", [True, False])
def test_thread_reusing_dead_holders_id_does_not_inherit_lock(
    engine_kind: str, valkey: LocalNode, thread_local: bool
) -> None:
    lock = LockServers([valkey], engine_kind).lock(thread_local=thread_local)
    seen: list[tuple[int, bool]] = []

    def body() -> None:
        seen.append((threading.get_ident(), lock.acquire(blocking=False)))  # must not raise LockError

    while len(seen) < 2 or (seen[-1][0] != seen[0][0] and len(seen) < 100):
        thread = threading.Thread(target=body)
        thread.start()
        thread.join()
    assert [got for _, got in seen] == [True] + [False] * (len(seen) - 1)


@each_api_and_loop
def test_any_thread_can_extend_and_release_if_thread_local_is_false(servers: LockServers) -> None:
    lock = servers.lock(thread_local=False)
    lock.acquire()
    assert run_in_other_thread(lambda: lock.held) is True
    assert run_in_other_thread(lock.owned) is True
    assert run_in_other_thread(lambda: lock.extend(20)) is True
    assert lock.left() > 25
    assert (
        run_in_other_thread(lambda: lock.acquire(blocking=False)) is False
    )  # the lease is shared, but a second acquire still fails
    assert lock.owned()
    with pytest.raises(LockError, match="already"):
        lock.acquire()
    run_in_other_thread(lock.release)
    assert not lock.held
    with pytest.raises(LockNotOwned):
        lock.release()
    servers.expect_value(None)


@pytest.mark.timing
@pytest.mark.parametrize("operation", ["acquire", "with"])
def test_failed_acquire_keeps_other_threads_lease_if_thread_local_is_false(
    engine_kind: str, valkey: LocalNode, background: ThreadPoolExecutor, operation: str
) -> None:
    servers = LockServers([valkey], engine_kind)
    retry = redbolt.Retry(delay=60)  # the long backoff keeps the waiter from finding the lock free
    lock = servers.lock(thread_local=False, retry=retry, local_queue=False, waiting="polling")
    lock.acquire()
    raw(valkey, "CONFIG", "RESETSTAT")
    wait_timeout = 0.2 * SLACK

    def wait() -> None:
        if operation == "acquire":
            assert lock.acquire(blocking_timeout=wait_timeout) is False
        else:
            lock.blocking_timeout = wait_timeout
            with lock:
                pytest.fail("this block must not run")

    started = time.monotonic()
    waiting = background.submit(wait)
    eventually(lambda: servers.refusals(), what="the waiter's attempt was refused")
    lock.release()
    lock.acquire(blocking=False)  # this lease is newer than the lease that the waiter saw
    with timing_check():  # else the waiter's last try may have found the lock free
        assert time.monotonic() - started < wait_timeout

    token = servers.token(lock)
    if operation == "acquire":
        waiting.result(2 * SLACK)
    else:
        with pytest.raises(LockTimeout):
            waiting.result(2 * SLACK)
    assert lock.owned()
    servers.expect_value(token)
    lock.release()
