"""``if lock.lost:`` is true after a loss only."""

from contextlib import suppress

import pytest

from redbolt import LockLost
from tests.system.conformance.cases import rule


@rule(applies_to=lambda lock_type: "Multi" not in lock_type.class_name, features={"max_hold"})
def test_lost_is_true_only_after_a_loss(scenario, clock):
    scenario.use(max_hold=20)
    lock = scenario.reused_lock
    with scenario.caller() as holder:
        assert not holder.do(lambda: bool(lock.lost))
        assert holder.do(lock.acquire)
        released = holder.do(lambda: lock.lost)
        assert not released
        holder.do(lock.release)
        assert not released

        assert holder.do(lock.acquire)
        lost = holder.do(lambda: lock.lost)
        scenario.servers.wait_for_writes()
        clock(20)
        assert lost
        assert holder.do(lambda: bool(lock.lost))
        assert not released
        with suppress(LockLost):
            holder.do(lock.release)


@rule("keys", lambda lock_type: "Multi" not in lock_type.class_name, features={"extend", "re-entry"})
def test_a_loss_that_an_extension_has_found_is_still_reported_after_the_release(scenario):
    lock = scenario.reused_lock
    with scenario.caller() as holder:
        assert holder.do(lock.acquire)
        scenario.servers.wait_for_writes()
        scenario.servers.erase()
        for call in (lambda: lock.extend(1), lock.release):
            with pytest.raises(LockLost):
                holder.do(call)
        assert holder.do(lambda: (lock.held, bool(lock.lost))) == (False, True)
