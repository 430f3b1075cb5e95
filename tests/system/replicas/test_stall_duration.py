"""Which failed WAITs count towards the two seconds after which a replica is given up."""

import pytest

import redbolt
from tests.system.replicas.calls import LEASE


@pytest.fixture
def semaphore(new, replica):
    """Each `release` is one write that waits for the replica."""
    semaphore = new("PlainSemaphore", "permits")
    semaphore.release()
    return semaphore


def lag_briefly(primary, replica, semaphore):
    """Let a call fail while the replica lags, so that no confirmation ends the stall."""

    def fail_waits():
        primary.proxy.wait_error = "BUSY Valkey is busy running a script."

    replica.hold()
    with primary.on_stall(fail_waits), pytest.raises(redbolt.NodesUnavailable):
        semaphore.release()
    primary.proxy.wait_error = ""
    replica.resume()


def test_earlier_lag_does_not_shorten_the_wait_for_an_online_replica(primary, replica, semaphore, clock):
    lag_briefly(primary, replica, semaphore)
    primary.pass_time(clock, 3)
    with primary.expect_wait(replica):
        semaphore.release()


def test_earlier_lag_does_not_shorten_the_wait_if_the_watcher_has_not_counted_since(
    primary, replica, semaphore, clock
):
    """A fork ends the watcher, for example."""
    primary.proxy.ignores_watcher = True
    lag_briefly(primary, replica, semaphore)
    clock(3.1)
    with primary.expect_wait(replica):
        semaphore.release()


def test_lag_of_five_minutes_ago_does_not_shorten_the_wait_for_a_dead_replica(
    primary, replica, semaphore, clock
):
    lag_briefly(primary, replica, semaphore)
    replica.kill()
    clock(301)
    with primary.on_stall(lambda: clock(2)):
        semaphore.release()


def test_refused_attempts_stop_waiting_for_a_dead_replica(primary, replica, semaphore, new, clock):
    primary.ask("SET", "name", "another holder")
    lock = new("Lock", "name", LEASE)
    replica.kill()
    for _ in range(6):
        assert not lock.acquire(blocking=False)
        assert lock.locked()  # its reply follows that of the attempt's WAIT
        clock(0.9)

    with primary.expect_no_wait():
        assert not lock.acquire(blocking=False)
        assert lock.locked()


def test_failed_wait_of_a_refused_attempt_does_not_shorten_a_later_wait(
    primary, replica, semaphore, new, clock
):
    primary.ask("SET", "name", "another holder")
    lock = new("Lock", "name", LEASE)
    primary.proxy.ignores_watcher = True  # its next count would end the stall
    primary.proxy.distance = 1
    primary.proxy.packets.clear()
    assert not lock.acquire(blocking=False)
    assert lock.locked()  # its reply follows that of the attempt's WAIT
    assert primary.proxy.waits == [1]
    primary.proxy.distance = 0

    clock(2.1)
    with primary.expect_wait(replica):
        semaphore.release()
