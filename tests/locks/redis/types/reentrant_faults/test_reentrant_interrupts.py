"""ReentrantLock with interrupts and forks.

Signals and forks are tested in separate processes, which run this module with a scenario.
"""

from __future__ import annotations

import dis
import json
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import pytest

from redbolt import LockNotOwned, NodesUnavailable, ReentrantLock
from redbolt._locks.redis.base.sync import SyncLock
from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import LockServer, owner_of
from tests.locks.redis.types.test_interrupts import Instruction, Interrupt, run_with_interrupt
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.monitor import Monitor
from tests.support.programs import main
from tests.support.programs.forks import child_result, fork
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check

# ---- interrupts at each bytecode position ----


def interrupt_points(
    prepare: Callable[[str], ReentrantLock],
    operation: Callable[[ReentrantLock], object],
    max_engine_points: int = 100,
) -> list[Instruction]:
    """Return the points at which the call can be interrupted, sampling those inside the pure engine."""
    for _ in range(2):  # the first run also fills caches and loads scripts
        lock = prepare("first")
        with Interrupt() as dry_run:
            operation(lock)
        lock.force_unlock()
    inside = [point for point in dry_run.seen if "/_redis/pure/" in point[0].co_filename]
    outside = [point for point in dry_run.seen if "/_redis/pure/" not in point[0].co_filename]
    assert len(outside) > 5
    return [
        point
        for point in outside + random.sample(inside, min(max_engine_points, len(inside)))
        if can_handle_signals(point)
    ]


def can_handle_signals(point: Instruction) -> bool:
    """Whether a real signal handler can run at this instruction. A loop handles signals at its backward jump,
    not at the next instruction.
    """
    code, offset, _ = point
    before = [one for one in dis.get_instructions(code) if one.offset < offset][-1]
    return not before.opname.startswith("JUMP_BACKWARD")


def expect_no_locks(lock_server: LockServer) -> None:
    eventually(lambda: lock_server.locks() == [], 1, "no owner is left")


def unheld_lock(lock_server: LockServer, name: str) -> ReentrantLock:
    return lock_server.lock(name, 30)


def lock_held_once(lock_server: LockServer, name: str) -> ReentrantLock:
    lock = lock_server.lock(name, 30)
    lock.acquire()
    return lock


def lock_held_twice(lock_server: LockServer, name: str) -> ReentrantLock:
    lock = lock_held_once(lock_server, name)
    lock.acquire()
    return lock


ACQUIRE_METHODS = [ReentrantLock.acquire, ReentrantLock.__enter__]
RELEASE_METHODS = [ReentrantLock.release, lambda lock: lock.__exit__(None, None, None)]


@pytest.mark.parametrize("operation", ACQUIRE_METHODS)
@pytest.mark.slow
def test_interrupted_reentrant_acquire_leaves_no_lease_or_key(
    lock_server: LockServer, operation: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(interrupt_points(lambda name: unheld_lock(lock_server, name), operation)):
        lock = unheld_lock(lock_server, f"name {number}")
        if run_with_interrupt(at, lambda lock=lock: operation(lock)):  # type: ignore[misc]
            assert (lock.lease, lock.hold_count) == (None, 0), at
        else:
            lock.release()
    expect_no_locks(lock_server)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ACQUIRE_METHODS)
def test_interrupted_reentry_keeps_the_outer_hold(
    lock_server: LockServer, operation: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(interrupt_points(lambda name: lock_held_once(lock_server, name), operation)):
        lock = lock_held_once(lock_server, f"name {number}")
        token = owner_of(lock)
        if not run_with_interrupt(at, lambda lock=lock: operation(lock)):  # type: ignore[misc]
            lock.release()
        elif lock.hold_count == 2 and at[0] is SyncLock.acquire.__code__:
            lock.release()  # the re-entry had completed; a real signal cannot interrupt this late
        assert lock.hold_count == 1, at
        assert lock.held
        assert owner_of(lock) == token
        assert lock.owned()
        lock.release()
        assert lock.lease is None
    expect_no_locks(lock_server)


@pytest.mark.slow
@pytest.mark.parametrize("operation", RELEASE_METHODS)
def test_interrupted_partial_release_keeps_the_lock_owned(
    lock_server: LockServer, operation: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(interrupt_points(lambda name: lock_held_twice(lock_server, name), operation)):
        lock = lock_held_twice(lock_server, f"name {number}")
        completed = not run_with_interrupt(at, lambda lock=lock: operation(lock))  # type: ignore[misc]
        count = lock.hold_count
        assert count in ((1,) if completed else (1, 2)), at
        assert lock.owned()
        for _ in range(count):
            lock.release()
        assert lock.lease is None
    expect_no_locks(lock_server)


@pytest.mark.slow
@pytest.mark.parametrize("operation", RELEASE_METHODS)
def test_interrupted_final_release_can_be_retried(
    lock_server: LockServer, operation: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(interrupt_points(lambda name: lock_held_once(lock_server, name), operation)):
        lock = lock_held_once(lock_server, f"name {number}")
        if run_with_interrupt(at, lambda lock=lock: operation(lock)):  # type: ignore[misc]
            assert not lock.held or lock.owned(), at
            if lock.lease is not None:
                lock.release()  # the release can be retried
        assert not lock.held
        assert lock.lease is None
    expect_no_locks(lock_server)


@pytest.mark.slow
def test_interrupted_inner_block_keeps_the_outer_holds(lock_server: LockServer) -> None:
    lock = unheld_lock(lock_server, "name")

    def inner_block():
        with lock:
            pass

    for _ in range(2):  # the first run also fills caches and loads scripts
        with lock, lock, Interrupt() as dry_run:
            inner_block()
    folders = "/_locks/holders/", "/_locks/redis/base/"
    points = [at for at in dry_run.seen if any(folder in at[0].co_filename for folder in folders)]
    assert len(points) > 20

    interrupts = 0
    for at in filter(can_handle_signals, points):
        lock.acquire()
        with lock:
            interrupts += run_with_interrupt(at, inner_block)
            assert (lock.hold_count, lock.lease.blocks) == (2, 1), at
        lock.release()
    assert interrupts > len(points) / 2
    expect_no_locks(lock_server)


@pytest.mark.heavy
def test_interrupted_force_unlock_can_be_retried(lock_server: LockServer) -> None:
    for number, at in enumerate(
        interrupt_points(lambda name: lock_held_twice(lock_server, name), ReentrantLock.force_unlock)
    ):
        lock = lock_held_twice(lock_server, f"name {number}")
        if run_with_interrupt(at, lock.force_unlock):
            lock.force_unlock()
        assert lock.lease is None
        assert lock.hold_count == 0
    expect_no_locks(lock_server)


# ---- interrupts at random moments ----


def run_scenario(scenario: str, **arguments: Any) -> Any:
    """Run a scenario of this module in a separate process, and return its result."""
    process = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.locks.redis.types.reentrant_faults.test_reentrant_interrupts",
            json.dumps([scenario, arguments]),
        ],
        capture_output=True,
        text=True,
        timeout=60 * SLACK,
    )
    assert (process.returncode, process.stderr) == (0, ""), process.stdout + process.stderr
    return json.loads(process.stdout)


def check_and_release(lock: ReentrantLock, before: int, number: int) -> list[str]:
    """Check and release a lock that had ``before`` holds before an interrupted call. Return any
    violations.
    """
    violations = []
    count = lock.hold_count
    if count > before + 1 or (count and not lock.owned()):
        violations.append(f"{number}: it claims {count} holds")
    try:
        for _ in range(max(1, count)):
            lock.release()
    except LockNotOwned as problem:
        if type(problem) is not LockNotOwned or count:
            violations.append(f"{number}: {problem!r}")
    if lock.held or lock.lease is not None:
        violations.append(f"{number}: still claimed")
    return violations


def interrupt_anything(url: str, engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt calls at random moments. Returns the errors, and how many interrupts came during a call."""

    def raise_interrupt(number: int, frame: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.5)  # re-arm, in case Python drops this exception
        raise KeyboardInterrupt

    def block(lock: ReentrantLock) -> None:
        with lock, lock:
            pass

    operations: list[tuple[int, Callable[[ReentrantLock], object]]] = [
        (0, ReentrantLock.acquire), (1, ReentrantLock.acquire), (0, ReentrantLock.__enter__),
        (2, ReentrantLock.release), (1, ReentrantLock.release), (0, block), (1, block),
    ]  # fmt: skip
    sys.unraisablehook = lambda what: None  # an interrupt may hit the callback of a weak reference
    signal.signal(signal.SIGALRM, raise_interrupt)
    inside, violations = 0, []
    for number in range(times):
        before, operation = operations[number % len(operations)]
        lock = ReentrantLock(url, f"name {number}", 30, engine=engine_kind)
        for _ in range(before):
            lock.acquire()
        begun = returned = False
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, span))
            begun = True
            operation(lock)
            returned = True
            while True:
                time.sleep(0.01)
        except KeyboardInterrupt:
            signal.setitimer(signal.ITIMER_REAL, 0)
        inside += begun and not returned
        violations += check_and_release(lock, before, number)
    try:
        eventually(lambda: [key for key in raw(url, "KEYS", "*") if key.startswith(b"name")] == [], 2)
    except AssertionError as problem:
        violations.append(str(problem))
    return {"inside": inside, "wrong": violations}


@pytest.mark.slow
def test_signals_at_random_moments_keep_the_hold_count_consistent(lock_server: LockServer) -> None:
    outcome = run_scenario(
        "interrupt_anything",
        url=lock_server.node.url,
        engine_kind=lock_server.engine_kind,
        times=400,
        span=0.0004,
    )
    assert outcome["wrong"] == []
    assert outcome["inside"] > 40  # enough interrupts came during a call


# ---- forks ----


def fork_while_holding(url: str, engine_kind: str) -> dict[str, Any]:
    """A child process holds none of its parent's locks, and has its own client id."""
    lock = ReentrantLock(url, "name", 30, engine=engine_kind)
    own, given = (
        ReentrantLock(url, "child's", 30, engine=engine_kind),
        ReentrantLock(url, "given", 30, engine=engine_kind),
    )
    lock.acquire()
    lock.acquire()
    before = raw(url, "HGETALL", "name")

    def cycle(token: str | None = None) -> tuple[str, str]:
        lock = given if token else own
        lock.acquire(token=token)
        lease = lock.lease
        assert lease is not None
        with lock:
            assert lock.hold_count == 2
            assert lock.owned()
        lock.release()
        return lease.token.decode(), lease.receipt_key.decode()

    def child() -> list[tuple[str, str]]:
        assert (lock.held, lock.hold_count, lock.left(), lock.owned()) == (False, 0, 0.0, False)
        for operation in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned, match="parent") as caught:
                operation()
            assert type(caught.value) is LockNotOwned
        assert raw(url, "HGETALL", "name") == before
        assert lock.locked()
        for other in (lock, ReentrantLock(url, "name", 30, engine=engine_kind)):
            assert other.acquire(blocking=False) is False
        assert raw(url, "HGETALL", "name") == before
        return [cycle("given"), cycle(), cycle()]

    before_fork = cycle()  # the deletion of its unlock latch is still pending
    childs = child_result(fork(child))
    assert lock.held
    assert lock.hold_count == 2
    assert lock.owned()
    assert raw(url, "HGETALL", "name") == before
    parents = [cycle("given"), cycle(), before_fork]
    lock.release()
    lock.release()
    return {"childs": childs, "parents": parents}


@pytest.mark.slow
def test_forked_child_inherits_no_holds_and_gets_its_own_client_id(
    lock_server: LockServer, monitor: Monitor
) -> None:
    found = run_scenario("fork_while_holding", url=lock_server.node.url, engine_kind=lock_server.engine_kind)
    owners = {side: [owner for owner, _ in found[side][1:]] for side in ("childs", "parents")}
    (childs,), (parents,) = ({owner.partition("@")[0] for owner in owners[side]} for side in owners)
    assert childs != parents
    for side, client in (("childs", childs), ("parents", parents)):
        assert {latch.rpartition(":")[2][:12] for _, latch in found[side]} == {client[-12:]}
    latches = [latch for side in found.values() for _, latch in side]
    assert len(set(latches)) == len(latches) == 6
    assert lock_server.locks() == []
    deleted = [arguments[1] for arguments in monitor.seen() if arguments[0] == "DEL"]
    assert len(set(deleted)) == len(deleted)  # the child does not resend its parent's pending deletes


if __name__ == "__main__":
    main(globals())


@pytest.mark.timing
@pytest.mark.parametrize("lost", ["DEL", "EVALSHA"])
@pytest.mark.parametrize("then", ["reset", "silence"])
def test_an_acquire_that_follows_a_release_at_once_is_undone_if_a_reply_is_lost(
    engine_kind: str, valkey: LocalNode, lost: str, then: str
) -> None:
    """The unlock latch's DEL is sent together with the acquire, so two replies are pending."""
    with FaultProxy(valkey) as proxy:
        lock = ReentrantLock(proxy.url, "name", 30, engine=engine_kind, node_timeout=SHORT_NODE_TIMEOUT)
        for _ in range(3):
            lock.acquire()
            lock.release()
        proxy.drop_reply(then=then, command=lost)
        refused = False
        try:
            lock.acquire(blocking=False)
        except NodesUnavailable:
            refused = True
        with timing_check():  # after a stall, the DEL has been sent separately
            assert refused or lost == "EVALSHA"
        assert refused

        proxy.clear_faults()
        eventually(lambda: raw(valkey, "DBSIZE") == 0, 5, "nothing is left")
        with lock:
            pass
