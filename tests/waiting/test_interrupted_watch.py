"""A waiter that is interrupted while it begins to listen leaves no listener behind."""

import pytest

import redbolt
from redbolt._engine.listener import dispatcher_for
from tests.lock.test_interrupts import Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw


@pytest.mark.parametrize("method", ["queue", "tracking"])
def test_an_interrupt_leaks_no_listener(valkey, engine_kind, method):
    raw(valkey, "SET", "name", "rival")
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind, waiting=method, blocking_timeout=0.05)

    def places():
        with Interrupt() as nowhere:
            assert not lock.acquire()
        return [at for at in nowhere.seen if at[0].co_qualname in ("KeyWatch.open", "Listener.__init__")]

    interrupts = 0
    for place in eventually(places):
        interrupts += run_with_interrupt(place, lock.acquire)
        assert not dispatcher_for(lock._lock_engine, "queue").listeners, place
        assert not dispatcher_for(lock._lock_engine, "tracking").listeners, place
    assert interrupts
