"""The rules that every lock keeps with its default settings, however it is entered."""

import gc
import sys
from concurrent.futures import ThreadPoolExecutor, wait

from redis.exceptions import LockNotOwnedError

from redbolt import LockLost
from redbolt._holders import idle_blocks
from tests.conformance.cases import rule
from tests.conformance.scene import Visit, inside
from tests.conformance.ways import EXIT_STACK
from tests.support.clients import eventually
from tests.support.leases import settled

MOMENT = 0.05  # seconds for a waiter to join the queue, or to enter by mistake; a stall fails no test


def is_loss(scene, error):
    return isinstance(error, LockNotOwnedError if scene.type.name == "compat" else LockLost)


def as_another_client_holds_it(scene):
    """A snapshot of the servers. Those of a quorum all have the key in it, though a grant may miss some.

    `restore` goes from server to server. Meanwhile a waiter could win a quorum with a server that lacks the
    key, and `restore` would then erase that waiter's key.
    """
    if scene.type.needs != "quorum":
        with scene.rivals() as count:
            assert count == scene.rival.holders
            return scene.servers.snapshot()

    with scene.rival.new(scene.servers.threads, scene.servers, scene.name) as rival:
        token = rival.lease.value
        taken = scene.servers.snapshot()
    settled(rival._lock_engine, token)  # a late delete would remove the restored key
    return [max(taken, key=len)] * len(taken)


def let_through(scene, waiters):
    """Each waiter gets its turn, and never more are inside than the type allows."""
    while waiters:
        assert inside(waiters), waiters
        assert not scene.is_free()
        holders = inside(waiters)
        assert scene.type.holders is None or len(holders) <= scene.type.holders
        assert holders[0].leave() is None
        assert all(holders[0].held), holders[0]
        waiters.remove(holders[0])


@rule()
def test_holders_exclude_one_another(scene):
    with scene.rivals() as count:
        assert count == scene.rival.holders
        waiters = [scene.start(*entry) for entry in scene.entries]
        assert not inside(waiters, MOMENT)
    let_through(scene, waiters)
    eventually(scene.is_free)


@rule()
def test_a_block_begins_held_and_leaves_the_lock_free(scene):
    for entry in scene.entries:
        for error in (None, KeyError("raised in the block")):
            visit = scene.enter(*entry)
            assert not scene.is_free(), visit
            assert visit.leave(error) is error
            assert all(visit.held), visit
            assert scene.is_free(), visit


@rule("keys", lambda lock_type: lock_type.leased and lock_type.confirms_release)
def test_a_block_that_is_alone_in_its_process_releases_or_reports_its_loss(scene):
    """Each name is new, and no rival looks at it meanwhile."""
    for way in scene.ways:
        scene.name += "+"
        visit = scene.enter(way, False)
        assert visit.leave() is None
        assert all(visit.held), visit
        assert scene.is_free(), visit
        scene.name += "+"
        visit = scene.enter(way, False)
        scene.servers.erase()
        assert is_loss(scene, visit.leave()), visit


@rule(fits=lambda lock_type: lock_type.holders != 1)
def test_a_block_ends_its_own_lease(scene):
    for entry in scene.entries:
        for order in (list, reversed):
            for visit in order([scene.enter(*entry), scene.enter(*entry)]):
                assert not scene.is_free(), visit
                assert visit.leave() is None
                assert all(visit.held), visit
            assert scene.is_free()


@rule("moved blocks", lambda lock_type: lock_type.holders != 1)
def test_a_block_is_not_mistaken_for_one_whose_frame_had_the_same_address(scene):
    for slots in range(24):
        way = EXIT_STACK.with_larger_frames(slots)
        for visit in [scene.enter(way, True), scene.enter(way, True)]:
            assert visit.leave() is None
            assert all(visit.held), slots


@rule("keys", lambda lock_type: lock_type.leased)
def test_a_loss_is_reported_and_the_next_holder_keeps_the_lock(scene):
    taken = as_another_client_holds_it(scene)
    for entry in scene.entries:
        visit = scene.enter(*entry)
        scene.servers.restore(taken)
        outcome = visit.leave()
        assert is_loss(scene, outcome) or (outcome is None and not scene.type.confirms_release), visit
        for before, after in zip(taken, scene.servers.snapshot(), strict=True):
            assert before.items() <= after.items(), visit
        scene.servers.erase()


@rule("keys", lambda lock_type: lock_type.leased and lock_type.holders)
def test_no_waiter_enters_after_another_client_has_taken_the_key(scene):
    taken = as_another_client_holds_it(scene)
    free = scene.servers.snapshot()
    holders = [scene.enter(*scene.entries[0]) for _ in range(scene.type.holders)]
    waiters = [scene.start(*entry) for entry in scene.entries]
    assert not inside(waiters, MOMENT)
    scene.servers.restore(taken)
    for holder in holders:
        assert is_loss(scene, holder.leave())
    assert not inside(waiters, MOMENT)
    scene.servers.restore(free)
    let_through(scene, waiters)


@rule("keys")
def test_keys_expire_except_for_the_documented_ones(scene):
    while_held, afterwards = scene.type.permanent
    for entry in scene.entries:
        visit = scene.enter(*entry)
        assert len(scene.servers.permanent_keys()) <= while_held, visit
        assert visit.leave() is None
        assert len(scene.servers.permanent_keys()) <= afterwards, visit


@rule("flat memory")
def test_memory_does_not_grow_with_names(scene, monkeypatch):
    """A leak raises the peak by at least an object for each name. With a bounded cache, it levels off."""
    names, batches = 10, 40
    monkeypatch.setattr(idle_blocks, "_POLL_INTERVAL_S", 0.001)
    earlier_blocks = set(idle_blocks._blocks)

    def allocated():
        eventually(lambda: set(idle_blocks._blocks) <= earlier_blocks, what="ended blocks are swept")
        gc.collect()
        return sys.getallocatedblocks()

    def visits(way):
        sizes = []
        for batch in range(batches):
            for number in range(names):
                visit = Visit(scene, way, False, f"{way.threads.__name__}:{batch}:{number}")
                visit.may_leave.set_result(None)
                yield visit
                assert visit.ended.result() is None
            sizes.append(allocated())
            if batch > 2 and max(sizes[-2:]) - max(sizes[1:-2]) < names:
                return
        raise AssertionError(f"memory grows with each name: {visit}, {sizes} blocks")

    # Keep waking the main thread. The shortened pause restarts the monitor thread for each name, and once
    # gevent is imported, each ended thread leaves greenlet state that only the main thread can free.
    with ThreadPoolExecutor(1) as thread:
        for way in scene.ways:
            run = thread.submit(scene.run, visits(way))
            while wait([run], 0.005).not_done:
                pass
            run.result()
