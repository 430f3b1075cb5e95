"""An asynchronous generator keeps its lock although each of its steps runs in a new task."""

from redbolt import LockLost
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT
from tests.conformance.test_features import assert_lasts, lose_all, members, use_fences
from tests.conformance.ways import GUARDED_STREAM, STREAMS
from tests.support.clients import eventually

TASKS = ["tasks"]


def visits_in_streams(scene):
    """Enter each kind of stream. Afterwards, check that the stream held the lock until it released it."""
    for way in STREAMS:
        if way.fits(scene.type):
            visit = scene.enter(way, True)
            yield visit
            assert not scene.is_free(), visit
            assert visit.leave() is None
            assert all(visit.held), visit
            eventually(scene.is_free)


@rule(callers=TASKS)
def test_a_stream_holds_its_lock_until_its_release(scene, caplog):
    assert list(visits_in_streams(scene))
    assert not caplog.records


@rule("keys", features={"extend", "renewal"}, callers=TASKS)
def test_the_lease_of_a_stream_is_renewed_after_its_first_task_has_ended(scene, clock):
    for visit in visits_in_streams(scene):
        leases = visit.do(lambda lock: [member.lease for member in members(lock)])
        scene.servers.wait_for_writes()
        clock(11)
        eventually(lambda leases=leases: all(lease.left() > 20 for lease in leases), what="it is renewed")


@rule(features={"re-entry"}, callers=TASKS)
def test_a_stream_reenters_its_lock_in_a_later_step(scene):
    for visit in visits_in_streams(scene):
        other = scene.lock(scene.name)
        assert visit.do(lambda _, other=other: other.acquire(blocking=False)), visit
        visit.do(lambda _, other=other: other.release())


@rule(features={"extend", "renewal"}, callers=TASKS)
def test_a_stream_extends_its_lease_in_a_later_step(scene):
    for visit in visits_in_streams(scene):
        assert visit.do(lambda lock: lock.extend(200, replace_ttl=True)), visit
        assert_lasts(scene, visit, 200)


@rule(features={"fence"}, callers=TASKS)
def test_a_stream_reads_its_fence_in_a_later_step(scene):
    use_fences(scene)
    for visit in visits_in_streams(scene):
        assert all(visit.do(lambda lock: [member.fence for member in members(lock)])), visit


@rule(features={"guard"}, callers=TASKS)
def test_a_stream_watches_for_a_loss_in_a_later_step(scene):
    for visit in visits_in_streams(scene):
        assert not visit.do(lambda lock: lock.lost.is_set()), visit


@rule("keys", features={"guard"}, callers=TASKS)
def test_a_guard_cancels_a_later_step_of_its_stream_when_the_lock_is_lost(scene, clock):
    visit = scene.enter(GUARDED_STREAM, True)
    lose_all(scene, clock)
    assert isinstance(visit.ended.result(LIMIT), LockLost)
