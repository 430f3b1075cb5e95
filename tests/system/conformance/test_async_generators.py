"""An asynchronous generator keeps its lock although each of its steps runs in a new task."""

from redbolt import LockLost
from tests.support.clients import eventually
from tests.system.conformance.cases import block_rule
from tests.system.conformance.entry_styles import GUARDED_STREAM, STREAMS
from tests.system.conformance.scenario import TIMEOUT
from tests.system.conformance.test_features import assert_remaining_time, lose_all_locks, members, use_fences

TASKS = ["tasks"]


def holds_in_streams(scenario):
    """Enter each kind of stream. Afterwards, check that the stream held the lock until it released it."""
    for style in STREAMS:
        if style.applies_to(scenario.type):
            hold = scenario.enter(style, True)
            yield hold
            assert not scenario.is_free(), hold
            assert hold.leave() is None
            assert all(hold.held), hold
            eventually(scenario.is_free)


@block_rule(callers=TASKS)
def test_async_generator_holds_its_lock_until_it_releases(scenario, caplog):
    assert list(holds_in_streams(scenario))
    assert not caplog.records


@block_rule("keys", features={"extend", "renewal"}, callers=TASKS)
def test_async_generators_lease_is_renewed_after_its_first_task_has_ended(scenario, clock):
    for hold in holds_in_streams(scenario):
        leases = hold.do(lambda lock: [member.lease for member in members(lock)])
        scenario.servers.wait_for_writes()
        clock(11)
        eventually(
            lambda leases=leases: all(lease.left() > 20 for lease in leases), what="the lease is renewed"
        )


@block_rule(features={"re-entry"}, callers=TASKS)
def test_async_generator_can_reenter_its_lock_in_a_later_step(scenario):
    for hold in holds_in_streams(scenario):
        other = scenario.lock(scenario.name)
        assert hold.do(lambda _, other=other: other.acquire(blocking=False)), hold
        hold.do(lambda _, other=other: other.release())


@block_rule(features={"extend", "renewal"}, callers=TASKS)
def test_async_generator_can_extend_its_lease_in_a_later_step(scenario):
    for hold in holds_in_streams(scenario):
        assert hold.do(lambda lock: lock.extend(200, replace_ttl=True)), hold
        assert_remaining_time(scenario, hold, 200)


@block_rule(features={"fence"}, callers=TASKS)
def test_async_generator_can_read_its_fence_in_a_later_step(scenario):
    use_fences(scenario)
    for hold in holds_in_streams(scenario):
        assert all(hold.do(lambda lock: [member.fence for member in members(lock)])), hold


@block_rule(features={"guard"}, callers=TASKS)
def test_async_generator_can_check_for_a_lost_lock_in_a_later_step(scenario):
    for hold in holds_in_streams(scenario):
        assert not hold.do(lambda lock: lock.lost.is_set()), hold


@block_rule("keys", features={"guard"}, callers=TASKS)
def test_guard_cancels_a_later_step_of_an_async_generator_when_the_lock_is_lost(scenario, clock):
    hold = scenario.enter(GUARDED_STREAM, True)
    lose_all_locks(scenario, clock)
    assert isinstance(hold.ended.result(TIMEOUT), LockLost)
