"""A process that loops on a lock yields to the queue, although it never joins it."""

import uuid

import pytest

import redbolt
from redbolt._locks.redis.waiting.lock_registry import MIN_STREAK_ACQUISITIONS
from tests.support.actors import APIS
from tests.support.contenders import Contenders
from tests.support.proxy import FaultProxy

ACQUIRE_MODES = {
    "not blocking": ({}, {"blocking": False}),
    "no time": ({}, {"blocking_timeout": 0}),
    "little time": ({}, {"blocking_timeout": 0.005}),
    "one attempt": ({"retry": redbolt.Retry(count=1)}, {}),
}


@pytest.fixture(params=APIS)
def contenders(request, engine_kind, valkeys):
    with Contenders(request.param, engine_kind, valkeys) as created:
        created.name = uuid.uuid4().hex  # an earlier test's holds would count towards the streak
        yield created


def begin_last_hold_of_streak(holder, clock):
    for hold in range(MIN_STREAK_ACQUISITIONS):
        if hold:
            holder.release()
        assert holder.do(lambda: holder.lock.acquire(blocking=False))
        clock(0.002)


@pytest.mark.parametrize(
    ("lock_type", "mode"),
    [
        *[("Lock", mode) for mode in ACQUIRE_MODES],
        ("ReentrantLock", "not blocking"),
        ("Semaphore", "not blocking"),
    ],
)
def test_nonblocking_loop_yields_to_a_queued_waiter_after_a_streak(contenders, clock, lock_type, mode):
    settings, arguments = ACQUIRE_MODES[mode]
    contenders.lock_type = lock_type
    holder = contenders.new(**settings)
    begin_last_hold_of_streak(holder, clock)
    with FaultProxy(contenders.server) as proxy:
        waiter = contenders.waiter(url=proxy.url)
        proxy.delay(up=0.15)  # slows the waiter, so that it can win only if the holder yields

        holder.release()
        assert not holder.do(lambda: holder.lock.acquire(**arguments))

        waiter.wait_until_held()
        proxy.delay(up=0)
        waiter.release()
    assert holder.do(lambda: holder.lock.acquire(blocking=False))
    holder.release()


@pytest.mark.parametrize("permissions", ["~*", "~{name}"])
def test_nonblocking_loop_still_acquires_after_a_streak_if_nobody_waits(contenders, clock, permissions):
    """The acquire succeeds even if the user has no permission to read the queue."""
    contenders.ask(
        "ACL", "SETUSER", "loop", "reset", "on", ">secret", permissions.format(name=contenders.name), "+@all"
    )
    holder = contenders.new(contenders.url.replace("//", "//loop:secret@"))
    for _ in range(2):
        begin_last_hold_of_streak(holder, clock)
        holder.release()
    contenders.ask("ACL", "DELUSER", "loop")
