"""A long renewed lease whose current validity is short: the watchdog still has time to renew it.

The node timeout is long, so that a validity of many seconds is shorter than the usual margin for a loss
report. The tests then do not depend on the speed of the machine.
"""

from __future__ import annotations

import pytest

from redbolt import LockLost
from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.engine import Settings
from redbolt._redis.engine.contract import UNANSWERED
from redbolt._redis.protocol.commands import ACQUIRE, EXTEND
from redbolt._redis.protocol.quorum import drift_ns
from tests.support.actors import actors_on_valkey
from tests.support.clients import SLACK, eventually, raw
from tests.support.leases import acquire_and_renew, key_ttl, wait_for_watchdog
from tests.support.renewed_locks import lease_of, wait_for_renewal
from tests.support.requests import KEY, TOKEN, Grant
from tests.support.timing_checks import timing_check

HOUR = 3600
SHORT = 40
NODE_TIMEOUT = 100
SECOND_NS = 1_000_000_000

actors = actors_on_valkey


@pytest.fixture
def lock_for(actors, valkey):
    """Makes locks of one name. By default, they are renewed and have a lease of an hour."""

    def make(timeout=HOUR, lock_type="Lock", url=valkey.url, **options):
        options = {"renew": timeout == HOUR, "node_timeout": NODE_TIMEOUT, **options}
        return actors.lock_on(url, "name", timeout, lock_type, **options)

    return make


def assert_renewed_for_an_hour(lock, valkey):
    lease = lease_of(lock)
    eventually(lambda: not lease.held or lease.left() > HOUR / 2, what="the lease is renewed or lost")
    assert lease.held
    assert key_ttl(valkey, b"name") > HOUR / 2
    lock.release()


# ---- the servers answer ----


@pytest.mark.parametrize("renew", [False, True])
def test_nested_release_leaves_the_outer_lock_its_short_lease(lock_for, valkey, clock, renew):
    outer, inner = lock_for(SHORT, "ReentrantLock", renew=renew), lock_for(HOUR, "ReentrantLock")
    outer.acquire()
    for _ in range(10):  # the watchdog has to run during one of the releases
        inner.acquire()
        inner.release()
        assert outer.held
    assert SHORT / 2 < key_ttl(valkey, b"name") <= SHORT

    clock(SHORT / 2)
    if renew:
        wait_for_renewal(outer, 1)
    outer.release()


def test_reacquire_through_a_short_lock_keeps_a_long_lease_renewed(lock_for, valkey):
    long = lock_for(HOUR, "ReentrantLock")
    long.acquire()
    lock_for(SHORT, "ReentrantLock").reacquire()
    assert_renewed_for_an_hour(long, valkey)


def test_extension_through_a_short_lock_keeps_a_long_lease_renewed(lock_for, valkey):
    long = lock_for(HOUR, "ReentrantLock")
    long.acquire()
    lock_for(SHORT, "ReentrantLock").extend(SHORT, replace_ttl=True)
    assert_renewed_for_an_hour(long, valkey)


@pytest.mark.parametrize("fixed_lease", [SHORT * 2, HOUR])
def test_lease_adopted_near_its_end_is_renewed(actors, lock_for, valkey, clock, fixed_lease):
    first, second = lock_for(fixed_lease, renew=False), lock_for()
    first.acquire()
    lease = actors.do(first.lease.hand_over)
    clock(lease.left() - SHORT)
    raw(valkey, "EXPIRE", "name", SHORT)
    second.adopt(lease)
    assert_renewed_for_an_hour(second, valkey)


def test_lease_extended_far_beyond_its_length_is_renewed_before_its_validity_ends(lock_for, clock):
    """The drift allowance of the extension is longer than the whole renewed lease."""
    lock = lock_for(30, renew=True, node_timeout=1)
    lock.acquire()
    lock.extend(HOUR, replace_ttl=True)
    clock(lock.left() - 9)
    wait_for_renewal(lock, 1)
    lock.release()


@pytest.mark.parametrize("lease", [30, HOUR])
def test_validity_of_a_fraction_of_a_second_is_renewed(one_node_engine, lease):
    renewal = acquire_and_renew(one_node_engine, lease=lease, limit=1).renewal
    renewal.shorten(now_ns() + int(0.3 * SLACK * SECOND_NS))
    eventually(lambda: renewal.renewed or renewal.lost)
    with timing_check():
        assert not renewal.lost


@pytest.mark.parametrize("max_hold", [None, HOUR])
def test_capped_validity_is_renewed_once_in_each_third(one_node_engine, clock, max_hold):
    """An unanswered short extension caps each later validity, which is then far shorter than the TTL."""
    lease = acquire_and_renew(one_node_engine, lease=100 * HOUR, limit=NODE_TIMEOUT, held=max_hold)
    lease.renewal.note_unanswered(SHORT * SECOND_NS)
    lease.renewal.shorten(now_ns() + SHORT * SECOND_NS)
    for times in range(1, 4):
        clock(SHORT / 3)
        lease.renewed(times)
        wait_for_watchdog(one_node_engine)
        assert (lease.renewal.renewed, lease.renewal.lost) == (times, 0)


def test_renewal_of_an_ended_lease_reports_a_loss_and_raises_nothing(one_node_engine):
    """A lost lease is valid until time 0, so its due time can be negative."""
    settings = Settings(30_000, 1, drift_ns(30_000, 0.01), SECOND_NS, renew=EXTEND, restore=ACQUIRE)
    wake_event = one_node_engine.wake_event()
    renewal = one_node_engine.renew(KEY, TOKEN, settings, Grant(1, -60 * SECOND_NS, 0), NEVER, wake_event)
    eventually(lambda: wake_event.wait(0), what="the loss is reported")
    assert renewal.lost


# ---- the servers do not answer ----


def test_short_validity_that_cannot_be_renewed_is_reported_lost_in_its_last_quarter(engine_of, proxy, clock):
    lease = acquire_and_renew(engine_of(proxy.url), lease=HOUR, limit=NODE_TIMEOUT)
    proxy.hold("down")
    end_ns = now_ns() + SHORT * SECOND_NS
    lease.renewal.shorten(end_ns)
    clock(SHORT / 2)
    eventually(lambda: lease.renewal.busy, what="a renewal is sent")
    assert not lease.renewal.lost

    clock(SHORT / 4)
    assert lease.lost() == UNANSWERED
    eventually(lease.is_notified)
    assert now_ns() < end_ns


def test_adopted_lease_that_cannot_be_renewed_is_reported_lost_before_it_expires(
    actors, lock_for, proxy, clock
):
    reported_ns = []
    first = lock_for(url=proxy.url, renew=False)
    second = lock_for(url=proxy.url, on_lost=lambda *_: reported_ns.append(now_ns()))
    first.acquire()
    lease = actors.do(first.lease.hand_over)
    end_ns = lease._expiry_ns
    clock(lease.left() - SHORT)
    proxy.hold("down")
    second.adopt(lease)
    eventually(lambda: lease.renewal.busy, what="a renewal is sent")
    assert lease.held

    clock(SHORT * 3 / 4)
    assert eventually(lambda: reported_ns, what="on_lost is called")[0] < end_ns
    proxy.clear_faults()
    with pytest.raises(LockLost, match="no quorum"):
        second.release()
