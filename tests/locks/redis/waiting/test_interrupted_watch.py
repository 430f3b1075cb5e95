"""A waiter that is interrupted while it begins to listen leaves no listener behind."""

import pytest

import redbolt
from redbolt._redis.engine.listener import dispatcher_for
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw


@pytest.mark.parametrize("method", ["queue", "tracking"])
def test_an_interrupt_leaks_no_listener(valkey, engine_kind, method):
    raw(valkey, "SET", "name", "contender")
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind, waiting=method, blocking_timeout=0.05)

    def interrupt_points():
        with Interrupt() as recorder:
            assert not lock.acquire()
        return [
            location
            for location in recorder.seen
            if location[0].co_qualname in ("KeyWatch.open", "Listener.__init__")
        ]

    interrupts = 0
    for point in eventually(interrupt_points):
        interrupts += run_with_interrupt(point, lock.acquire)
        assert not dispatcher_for(lock._lock_engine, "queue").listeners, point
        assert not dispatcher_for(lock._lock_engine, "tracking").listeners, point
    assert interrupts
