"""If ``owned()`` finds the lock gone from the servers, the holder has lost it, and can acquire it again."""

from contextlib import suppress

import pytest

from redbolt import LockLost, NodesUnavailable
from redbolt._locks.sql.database import Database
from tests.support.clients import eventually
from tests.system.conformance.cases import rule
from tests.system.conformance.scenario import TIMEOUT


def has_owned(lock_type):
    return lock_type.leased and "Multi" not in lock_type.name and lock_type.name != "compat"


@rule("keys", has_owned)
def test_refused_owned_sets_all_loss_indicators(scenario):
    for options in ({}, {"timeout": 30}):
        reasons = []
        scenario.use(on_lost=lambda lease, reason, reasons=reasons: reasons.append(reason), **options)
        hold = scenario.enter(*scenario.object_entries[0])
        assert hold.do(lambda lock: lock.owned())
        scenario.servers.erase()

        for _ in range(2):
            assert hold.do(lambda lock: lock.owned()) is False
        assert not hold.do(lambda lock: lock.held)
        reason = hold.do(lambda lock: lock.lost.reason)
        assert reason
        eventually(reasons.copy, what="on_lost is called inside the block")
        assert isinstance(hold.leave(), LockLost)
        assert reasons == [reason]


@rule("keys", lambda lock_type: has_owned(lock_type) and lock_type.block is None)
def test_lock_can_be_acquired_without_a_release_after_a_refused_owned(scenario):
    scenario.use(timeout=30)
    lock = scenario.reused_lock
    with scenario.caller() as holder:
        assert holder.do(lock.acquire)
        scenario.servers.erase()
        assert not holder.do(lock.owned)

        assert holder.do(lambda: lock.acquire(blocking=False))
        assert holder.do(lock.owned)
        assert not scenario.is_free()
        holder.do(lock.release)
        assert scenario.is_free()


@rule("keys", features={"re-entry"})
def test_block_reports_the_loss_although_its_body_has_acquired_the_lock_again(scenario):
    hold = scenario.enter(*scenario.object_entries[0])
    scenario.servers.erase()
    assert not hold.do(lambda lock: lock.owned())
    assert hold.do(lambda lock: lock.acquire(blocking=False))
    hold.do(lambda lock: lock.release())
    assert isinstance(hold.leave(), LockLost)
    assert scenario.is_free()


@rule("keys", lambda lock_type: lock_type.name == "MultiLock")
def test_multi_lock_is_lost_with_the_member_whose_owned_is_refused(scenario):
    hold = scenario.enter(*scenario.object_entries[0])
    scenario.servers.erase()
    assert not hold.do(lambda lock: lock.locks[0].owned())
    assert not hold.do(lambda lock: lock.held)
    assert isinstance(hold.leave(), LockLost)
    assert scenario.enter(*scenario.object_entries[0]).leave() is None


@rule("keys", lambda lock_type: lock_type.name == "compat")
def test_compat_lock_is_owned_again_if_its_key_returns(scenario):
    hold = scenario.enter(*scenario.object_entries[0])
    snapshot = scenario.servers.snapshot()
    scenario.servers.erase()
    assert not hold.do(lambda lock: lock.owned())
    scenario.servers.restore(snapshot)
    assert hold.do(lambda lock: lock.owned())
    assert hold.leave() is None


def disconnect(scenario, proxies):
    scenario.servers.wait_for_writes()
    for proxy in proxies:
        proxy.refuse()
        proxy.reset_connections()


@rule("direct", has_owned, features={"renewal"})
def test_outage_during_owned_is_no_loss_and_its_error_asks_for_a_release(proxies, scenario):
    def is_owned():
        with suppress(NodesUnavailable):
            return hold.do(lambda lock: lock.owned())

    hold = scenario.enter(*scenario.object_entries[0])
    disconnect(scenario, proxies)
    with pytest.raises(NodesUnavailable, match=r"\. The lock is still held, and must be released$"):
        hold.do(lambda lock: lock.owned())
    assert hold.do(lambda lock: lock.held)

    for proxy in proxies:
        proxy.clear_faults()
    eventually(is_owned, TIMEOUT)
    assert hold.leave() is None


@rule("direct", lambda lock_type: lock_type.name == "Lock", lacks={"renewal"})
def test_error_of_owned_asks_for_a_release_after_the_session_timeout(proxies, scenario):
    """On ZooKeeper, the query is retried for longer than the lock is valid."""
    hold = scenario.enter(*scenario.object_entries[0])
    disconnect(scenario, proxies)
    with pytest.raises(NodesUnavailable, match=r"\. The lock is lost, but must still be released$"):
        hold.do(lambda lock: lock.owned())

    for proxy in proxies:
        proxy.clear_faults()
    assert isinstance(hold.leave(), LockLost)


@rule("keys", lambda lock_type: lock_type.name == "Lock", lacks={"extend"}, features={"renewal"})
def test_new_acquire_does_not_race_with_the_removal_of_a_row_that_is_gone(scenario, monkeypatch):
    removals = []
    lock = scenario.reused_lock
    with scenario.caller() as holder:
        assert holder.do(lock.acquire)
        scenario.servers.erase()
        assert not holder.do(lock.owned)

        track = Database.track

        def record(database, grant, is_abandoned=False):
            removals.append(is_abandoned)
            track(database, grant, is_abandoned=is_abandoned)

        monkeypatch.setattr(Database, "track", record)
        assert holder.do(lambda: lock.acquire(blocking=False))
        holder.do(lock.release)
    assert removals == [False]
