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
from pathlib import Path
from typing import Any

import pytest

from redbolt import LockNotOwned, NodesUnavailable, ReentrantLock
from redbolt._lock.sync import SyncLock
from redbolt.local import LocalNode
from tests.lock.reentrant.helpers import Spot, owner_of
from tests.lock.test_interrupts import Instruction, Interrupt, interrupted
from tests.support.clients import BRIEF, SLACK, eventually, raw
from tests.support.monitor import Monitor
from tests.support.programs import main
from tests.support.programs.forks import fork, result
from tests.support.proxy import FaultProxy
from tests.support.time_checks import check_of_time

# ---- interrupts at each bytecode position ----


def some(
    prepare: Callable[[str], ReentrantLock], verb: Callable[[ReentrantLock], object], most: int = 100
) -> list[Instruction]:
    """All places that the call reaches, but at most ``most`` of those inside the pure engine."""
    for _ in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        lock = prepare("first")
        with Interrupt() as nowhere:
            verb(lock)
        lock.force_unlock()
    inside = [place for place in nowhere.seen if "_pure" in place[0].co_filename]
    outside = [place for place in nowhere.seen if "_pure" not in place[0].co_filename]
    assert len(outside) > 5
    return [place for place in outside + random.sample(inside, min(most, len(inside))) if is_real(place)]


def is_real(place: Instruction) -> bool:
    """Whether signals are handled here: in a loop, that is at the jump back, not after the loop."""
    code, offset, _ = place
    before = [one for one in dis.get_instructions(code) if one.offset < offset][-1]
    return not before.opname.startswith("JUMP_BACKWARD")


def nothing_is_left(spot: Spot) -> None:
    eventually(lambda: spot.locks() == [], 1, "no owner is left")


def free(spot: Spot, name: str) -> ReentrantLock:
    return spot.lock(name, 30)


def once(spot: Spot, name: str) -> ReentrantLock:
    lock = spot.lock(name, 30)
    lock.acquire()
    return lock


def twice(spot: Spot, name: str) -> ReentrantLock:
    lock = once(spot, name)
    lock.acquire()
    return lock


ENTRIES = [ReentrantLock.acquire, ReentrantLock.__enter__]
EXITS = [ReentrantLock.release, lambda lock: lock.__exit__(None, None, None)]


@pytest.mark.parametrize("verb", ENTRIES)
@pytest.mark.slow
def test_an_interrupt_at_each_place_of_acquire(spot: Spot, verb: Callable[[ReentrantLock], object]) -> None:
    for number, at in enumerate(some(lambda name: free(spot, name), verb)):
        lock = free(spot, f"name {number}")
        if interrupted(at, lambda lock=lock: verb(lock)):  # type: ignore[misc]
            assert (lock.lease, lock.hold_count) == (None, 0), at
        else:
            lock.release()
    nothing_is_left(spot)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ENTRIES)
def test_an_interrupt_at_each_place_of_a_reentry(spot: Spot, verb: Callable[[ReentrantLock], object]) -> None:
    for number, at in enumerate(some(lambda name: once(spot, name), verb)):
        lock = once(spot, f"name {number}")
        token = owner_of(lock)
        if not interrupted(at, lambda lock=lock: verb(lock)):  # type: ignore[misc]
            lock.release()
        elif lock.hold_count == 2 and at[0] is SyncLock.acquire.__code__:
            lock.release()  # the reentry is complete: no real signal is handled here
        assert lock.hold_count == 1, at
        assert lock.held
        assert owner_of(lock) == token
        assert lock.owned()
        lock.release()
        assert lock.lease is None
    nothing_is_left(spot)


@pytest.mark.slow
@pytest.mark.parametrize("verb", EXITS)
def test_an_interrupt_at_each_place_of_a_partial_release(
    spot: Spot, verb: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(some(lambda name: twice(spot, name), verb)):
        lock = twice(spot, f"name {number}")
        through = not interrupted(at, lambda lock=lock: verb(lock))  # type: ignore[misc]
        count = lock.hold_count
        assert count in ((1,) if through else (1, 2)), at
        assert lock.owned()
        for _ in range(count):
            lock.release()
        assert lock.lease is None
    nothing_is_left(spot)


@pytest.mark.slow
@pytest.mark.parametrize("verb", EXITS)
def test_an_interrupt_at_each_place_of_the_last_release(
    spot: Spot, verb: Callable[[ReentrantLock], object]
) -> None:
    for number, at in enumerate(some(lambda name: once(spot, name), verb)):
        lock = once(spot, f"name {number}")
        if interrupted(at, lambda lock=lock: verb(lock)):  # type: ignore[misc]
            assert not lock.held or lock.owned(), at
            if lock.lease is not None:
                lock.release()  # the release can be repeated
        assert not lock.held
        assert lock.lease is None
    nothing_is_left(spot)


@pytest.mark.slow
def test_an_interrupt_at_each_place_of_an_inner_block_leaves_the_outer_holds(spot: Spot) -> None:
    lock = free(spot, "name")

    def inner_block():
        with lock:
            pass

    for _ in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        with lock, lock, Interrupt() as nowhere:
            inner_block()
    places = [at for at in nowhere.seen if Path(at[0].co_filename).parent.name in ("_holders", "_lock")]
    assert len(places) > 20

    interrupts = 0
    for at in filter(is_real, places):
        lock.acquire()
        with lock:
            interrupts += interrupted(at, inner_block)
            assert (lock.hold_count, lock.lease.blocks) == (2, 1), at
        lock.release()
    assert interrupts > len(places) / 2
    nothing_is_left(spot)


def test_an_interrupt_at_each_place_of_force_unlock(spot: Spot) -> None:
    for number, at in enumerate(some(lambda name: twice(spot, name), ReentrantLock.force_unlock)):
        lock = twice(spot, f"name {number}")
        if interrupted(at, lock.force_unlock):
            lock.force_unlock()
        assert lock.lease is None
        assert lock.hold_count == 0
    nothing_is_left(spot)


# ---- interrupts at random moments ----


def run(scenario: str, **arguments: Any) -> Any:
    """Run a scenario of this module in a separate process, and return its result."""
    ran = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.lock.reentrant_faults.test_reentrant_interrupts",
            json.dumps([scenario, arguments]),
        ],
        capture_output=True,
        text=True,
        timeout=60 * SLACK,
    )
    assert (ran.returncode, ran.stderr) == (0, ""), ran.stdout + ran.stderr
    return json.loads(ran.stdout)


def check_and_release(lock: ReentrantLock, before: int, number: int) -> list[str]:
    """Release a lock that had ``before`` holds before an interrupted call. Returns the errors."""
    wrong = []
    count = lock.hold_count
    if count > before + 1 or (count and not lock.owned()):
        wrong.append(f"{number}: it claims {count} holds")
    try:
        for _ in range(max(1, count)):
            lock.release()
    except LockNotOwned as problem:
        if type(problem) is not LockNotOwned or count:
            wrong.append(f"{number}: {problem!r}")
    if lock.held or lock.lease is not None:
        wrong.append(f"{number}: still claimed")
    return wrong


def interrupt_anything(url: str, engine_kind: str, times: int, span: float) -> dict[str, Any]:
    """Interrupt calls at random moments. Returns the errors, and how many interrupts came during a call."""

    def strike(number: int, frame: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0.5)  # again, in case Python drops this exception
        raise KeyboardInterrupt

    def block(lock: ReentrantLock) -> None:
        with lock, lock:
            pass

    verbs: list[tuple[int, Callable[[ReentrantLock], object]]] = [
        (0, ReentrantLock.acquire), (1, ReentrantLock.acquire), (0, ReentrantLock.__enter__),
        (2, ReentrantLock.release), (1, ReentrantLock.release), (0, block), (1, block),
    ]  # fmt: skip
    sys.unraisablehook = lambda what: None  # an interrupt may hit the callback of a weak reference
    signal.signal(signal.SIGALRM, strike)
    inside, wrong = 0, []
    for number in range(times):
        before, verb = verbs[number % len(verbs)]
        lock = ReentrantLock(url, f"name {number}", 30, engine=engine_kind)
        for _ in range(before):
            lock.acquire()
        begun = returned = False
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, span))
            begun = True
            verb(lock)
            returned = True
            while True:
                time.sleep(0.01)
        except KeyboardInterrupt:
            signal.setitimer(signal.ITIMER_REAL, 0)
        inside += begun and not returned
        wrong += check_and_release(lock, before, number)
    try:
        eventually(lambda: [key for key in raw(url, "KEYS", "*") if key.startswith(b"name")] == [], 2)
    except AssertionError as problem:
        wrong.append(str(problem))
    return {"inside": inside, "wrong": wrong}


@pytest.mark.slow
def test_an_interrupt_at_any_moment(spot: Spot) -> None:
    outcome = run(
        "interrupt_anything", url=spot.node.url, engine_kind=spot.engine_kind, times=400, span=0.0004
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
        for verb in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned, match="parent") as caught:
                verb()
            assert type(caught.value) is LockNotOwned
        assert raw(url, "HGETALL", "name") == before
        assert lock.locked()
        for other in (lock, ReentrantLock(url, "name", 30, engine=engine_kind)):
            assert other.acquire(blocking=False) is False
        assert raw(url, "HGETALL", "name") == before
        return [cycle("given"), cycle(), cycle()]

    before_fork = cycle()  # its latch is still to be deleted
    childs = result(fork(child))
    assert lock.held
    assert lock.hold_count == 2
    assert lock.owned()
    assert raw(url, "HGETALL", "name") == before
    parents = [cycle("given"), cycle(), before_fork]
    lock.release()
    lock.release()
    return {"childs": childs, "parents": parents}


@pytest.mark.slow
def test_a_fork_while_it_is_held(spot: Spot, monitor: Monitor) -> None:
    found = run("fork_while_holding", url=spot.node.url, engine_kind=spot.engine_kind)
    owners = {side: [owner for owner, _ in found[side][1:]] for side in ("childs", "parents")}
    (childs,), (parents,) = ({owner.partition("@")[0] for owner in owners[side]} for side in owners)
    assert childs != parents
    for side, client in (("childs", childs), ("parents", parents)):
        assert {latch.rpartition(":")[2][:12] for _, latch in found[side]} == {client[-12:]}
    latches = [latch for side in found.values() for _, latch in side]
    assert len(set(latches)) == len(latches) == 6
    assert spot.locks() == []
    deleted = [words[1] for words in monitor.seen() if words[0] == "DEL"]
    assert len(set(deleted)) == len(deleted)  # the child does not send what its parent has posted


if __name__ == "__main__":
    main(globals())


@pytest.mark.timing
@pytest.mark.parametrize("lost", ["DEL", "EVALSHA"])
@pytest.mark.parametrize("then", ["reset", "silence"])
def test_an_acquire_that_follows_a_release_at_once_is_undone_if_a_reply_is_lost(
    engine_kind: str, valkey: LocalNode, lost: str, then: str
) -> None:
    """The delete of the latch goes out with the acquire, so that two replies are due."""
    with FaultProxy(valkey) as proxy:
        lock = ReentrantLock(proxy.url, "name", 30, engine=engine_kind, node_timeout=BRIEF)
        for _ in range(3):
            lock.acquire()
            lock.release()
        proxy.drop_reply(then=then, command=lost)
        refused = False
        try:
            lock.acquire(blocking=False)
        except NodesUnavailable:
            refused = True
        with check_of_time():  # after a stall, the delete has gone out alone
            assert refused or lost == "EVALSHA"
        assert refused

        proxy.heal()
        eventually(lambda: raw(valkey, "DBSIZE") == 0, 5, "nothing is left")
        with lock:
            pass
