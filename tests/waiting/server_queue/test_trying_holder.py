"""A process that loops on a lock yields to the queue, although it never joins it."""

import uuid

import pytest

import redbolt
from redbolt._waiting.lock_registry import STREAK_HOLDS
from tests.support.actors import APIS
from tests.support.contenders import Contenders
from tests.support.proxy import FaultProxy

TRIES = {
    "not blocking": ({}, {"blocking": False}),
    "no time": ({}, {"blocking_timeout": 0}),
    "little time": ({}, {"blocking_timeout": 0.005}),
    "one attempt": ({"retry": redbolt.Retry(count=1)}, {}),
}


@pytest.fixture(params=APIS)
def contenders(request, engine_kind, valkeys):
    with Contenders(request.param, engine_kind, valkeys) as made:
        made.name = uuid.uuid4().hex  # the turns of an earlier test would count towards the run
        yield made


def begin_last_turn_of_run(holder, clock):
    for turn in range(STREAK_HOLDS):
        if turn:
            holder.release()
        assert holder.do(lambda: holder.lock.acquire(blocking=False))
        clock(0.002)


@pytest.mark.parametrize(
    ("lock_type", "way"),
    [*[("Lock", way) for way in TRIES], ("ReentrantLock", "not blocking"), ("Semaphore", "not blocking")],
)
def test_after_a_run_the_waiter_in_the_queue_goes_first(contenders, clock, lock_type, way):
    settings, arguments = TRIES[way]
    contenders.lock_type = lock_type
    holder = contenders.new(**settings)
    begin_last_turn_of_run(holder, clock)
    with FaultProxy(contenders.server) as proxy:
        waiter = contenders.waiter(url=proxy.url)
        proxy.delay(up=0.15)  # longer than any pause of the holder, so the waiter wins no race

        holder.release()
        assert not holder.do(lambda: holder.lock.acquire(**arguments))

        waiter.wait_until_held()
        proxy.delay(up=0)
        waiter.release()
    assert holder.do(lambda: holder.lock.acquire(blocking=False))
    holder.release()


@pytest.mark.parametrize("rights", ["~*", "~{name}"])
def test_after_a_run_a_lock_that_nobody_wants_is_acquired(contenders, clock, rights):
    """Also by a user who may not read the queue."""
    contenders.ask(
        "ACL", "SETUSER", "loop", "reset", "on", ">secret", rights.format(name=contenders.name), "+@all"
    )
    holder = contenders.new(contenders.url.replace("//", "//loop:secret@"))
    for _ in range(2):
        begin_last_turn_of_run(holder, clock)
        holder.release()
    contenders.ask("ACL", "DELUSER", "loop")
