"""The rules that every lock type must follow with its default settings, in every entry style."""

import gc
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from redis.exceptions import LockNotOwnedError

from redbolt import LockLost
from redbolt._locks.holders import periodic_checks
from tests.support.clients import eventually
from tests.support.leases import wait_for_replies
from tests.system.conformance.cases import block_rule, rule
from tests.system.conformance.entry_styles import EXIT_STACK
from tests.system.conformance.scenario import Hold, wait_for_entry

SHORT_WAIT = 0.05  # seconds allowed for a waiter to queue, or to enter wrongly; a stall cannot fail a test


def is_loss(scenario, error):
    return isinstance(error, LockNotOwnedError if scenario.type.name == "compat" else LockLost)


def snapshot_held_by_other_client(scenario):
    """Return a snapshot of the servers' data in which another client holds the lock.

    A quorum lock may be granted without reaching every server, so its key is copied to all servers in the
    snapshot. This matters because `restore` writes one server at a time: a server without the key could help
    a waiter win a quorum partway through, and `restore` would then erase that waiter's key.
    """
    if scenario.type.needs != "quorum":
        with scenario.held_by_contenders() as count:
            assert count == scenario.contender_type.holders
            return scenario.servers.snapshot()

    with scenario.contender_type.new(scenario.servers.threads, scenario.servers, scenario.name) as contender:
        token = contender.lease.value
        held_snapshot = scenario.servers.snapshot()
    wait_for_replies(contender._lock_engine, token)  # a late delete would remove the restored key
    return [max(held_snapshot, key=len)] * len(held_snapshot)


def drain_waiters(scenario, waiters):
    """Let each waiter enter and leave, and check that the holders never exceed the type's limit."""
    while waiters:
        assert wait_for_entry(waiters), waiters
        assert not scenario.is_free()
        holders = wait_for_entry(waiters)
        assert scenario.type.holders is None or len(holders) <= scenario.type.holders
        assert holders[0].leave() is None
        assert all(holders[0].held), holders[0]
        waiters.remove(holders[0])


@rule()
def test_holders_exclude_one_another(scenario):
    with scenario.held_by_contenders() as count:
        assert count == scenario.contender_type.holders
        waiters = [scenario.start(*entry) for entry in scenario.entries]
        assert not wait_for_entry(waiters, SHORT_WAIT)
    drain_waiters(scenario, waiters)
    eventually(scenario.is_free)


@rule()
def test_lock_is_held_inside_a_block_and_free_afterwards(scenario):
    for entry in scenario.entries:
        for error in (None, KeyError("raised in the block")):
            hold = scenario.enter(*entry)
            assert not scenario.is_free(), hold
            assert hold.leave(error) is error
            assert all(hold.held), hold
            assert scenario.is_free(), hold


@rule("keys", lambda lock_type: lock_type.leased and lock_type.confirms_release)
def test_uncontended_block_releases_its_lock_or_reports_the_loss(scenario):
    """Each name is new, and no contender touches the lock during the block."""
    for style in scenario.styles:
        scenario.name += "+"
        hold = scenario.enter(style, False)
        assert hold.leave() is None
        assert all(hold.held), hold
        assert scenario.is_free(), hold
        scenario.name += "+"
        hold = scenario.enter(style, False)
        scenario.servers.erase()
        assert is_loss(scenario, hold.leave()), hold


@rule(applies_to=lambda lock_type: lock_type.holders != 1)
def test_each_block_of_a_shared_lock_releases_its_own_lease(scenario):
    for entry in scenario.entries:
        for order in (list, reversed):
            for hold in order([scenario.enter(*entry), scenario.enter(*entry)]):
                assert not scenario.is_free(), hold
                assert hold.leave() is None
                assert all(hold.held), hold
            assert scenario.is_free()


@block_rule("moved blocks", lambda lock_type: lock_type.holders != 1)
def test_blocks_are_not_confused_when_a_frame_address_is_reused(scenario):
    for slots in range(24):
        style = EXIT_STACK.with_larger_frames(slots)
        for hold in [scenario.enter(style, True), scenario.enter(style, True)]:
            assert hold.leave() is None
            assert all(hold.held), slots


@rule("keys", lambda lock_type: lock_type.leased)
def test_a_loss_is_reported_and_the_next_holder_keeps_the_lock(scenario):
    held_snapshot = snapshot_held_by_other_client(scenario)
    for entry in scenario.entries:
        hold = scenario.enter(*entry)
        scenario.servers.restore(held_snapshot)
        outcome = hold.leave()
        assert is_loss(scenario, outcome) or (outcome is None and not scenario.type.confirms_release), hold
        for before, after in zip(held_snapshot, scenario.servers.snapshot(), strict=True):
            assert before.items() <= after.items(), hold
        scenario.servers.erase()


@rule("keys", lambda lock_type: lock_type.leased and lock_type.holders)
def test_no_waiter_enters_after_another_client_has_taken_the_key(scenario):
    held_snapshot = snapshot_held_by_other_client(scenario)
    free = scenario.servers.snapshot()
    holders = [scenario.enter(*scenario.entries[0]) for _ in range(scenario.type.holders)]
    waiters = [scenario.start(*entry) for entry in scenario.entries]
    assert not wait_for_entry(waiters, SHORT_WAIT)
    scenario.servers.restore(held_snapshot)
    for holder in holders:
        assert is_loss(scenario, holder.leave())
    assert not wait_for_entry(waiters, SHORT_WAIT)
    scenario.servers.restore(free)
    drain_waiters(scenario, waiters)


@rule("keys")
def test_keys_expire_except_for_the_documented_ones(scenario):
    while_held, afterwards = scenario.type.max_permanent_keys
    for entry in scenario.entries:
        hold = scenario.enter(*entry)
        assert len(scenario.servers.permanent_keys()) <= while_held, hold
        assert hold.leave() is None
        assert len(scenario.servers.permanent_keys()) <= afterwards, hold


@rule("flat memory")
@pytest.mark.heavy
def test_memory_does_not_grow_with_the_number_of_lock_names(scenario, monkeypatch):
    """A leak adds at least one object per name, whereas a bounded cache levels off."""
    names, batches = 10, 40
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 0.001)
    earlier_checks = set(periodic_checks._checks)

    def allocated():
        eventually(lambda: periodic_checks._checks <= earlier_checks, what="ended generators are swept")
        gc.collect()
        return sys.getallocatedblocks()

    def holds(style):
        sizes = []
        for batch in range(batches):
            for number in range(names):
                hold = Hold(scenario, style, False, f"{style.threads.__name__}:{batch}:{number}")
                hold.may_leave.set_result(None)
                yield hold
                assert hold.ended.result() is None
            sizes.append(allocated())
            if batch > 2 and max(sizes[-2:]) - max(sizes[1:-2]) < names:
                return
        raise AssertionError(f"memory grows with each name: {hold}, {sizes} blocks")

    # Keep waking the main thread. The shortened interval restarts the monitor thread for each name, and once
    # gevent is imported, each ended thread leaves greenlet state that only the main thread can free.
    with ThreadPoolExecutor(1) as thread:
        for style in scenario.styles:
            run = thread.submit(scenario.run, holds(style))
            while wait([run], 0.005).not_done:
                pass
            run.result()
