"""A wait for a replica does not shorten a fixed lease, and does not time out a renewal."""

import pytest

import redbolt
from redbolt._locks.redis.operations import acquire
from tests.support.clients import eventually
from tests.support.replicas import is_count
from tests.system.replicas.calls import LEASE, LOCK_KINDS, SingleAttempt, use

each_kind = pytest.mark.parametrize("kind", LOCK_KINDS)


@each_kind
def test_fixed_lease_is_restarted_after_a_stall(primary, replica, actors, clock, kind):
    attempt = SingleAttempt(actors, kind, primary.url)
    attempt.warm_up()
    replica.kill()

    def let_time_pass():
        clock(4)
        for key in attempt.keys:  # the server's clock cannot be moved
            primary.ask("PEXPIRE", key, (LEASE - 20) * 1000)

    with primary.on_stall(let_time_pass):
        assert attempt.acquire()
    assert all(left > LEASE - 4 for left in attempt.left())
    assert all(primary.ask("PTTL", key) > (LEASE - 20) * 1000 for key in attempt.keys)
    attempt.release()


@each_kind
def test_slow_grant_without_replicas_costs_no_further_request(primary, actors, clock, kind):
    attempt = SingleAttempt(actors, kind, primary.url)
    attempt.warm_up()
    primary.proxy.packets.clear()
    primary.proxy.on_command = lambda argv: clock(1.1)

    assert attempt.acquire()
    assert len(primary.proxy.packets) == 1
    attempt.release()


def test_single_attempt_for_a_lease_below_the_stall_raises(primary, replica, actors, clock):
    SingleAttempt(actors, "Lock", primary.url).warm_up()
    replica.kill()
    primary.speed_up(clock)

    with pytest.raises(redbolt.NodesUnavailable):
        SingleAttempt(actors, "Lock", primary.url, lease=1).acquire()


def test_single_attempt_raises_if_its_renewed_lease_is_granted_just_before_it_runs_out(
    primary, replica, new, clock, monkeypatch
):
    restart_after_stall = acquire.restart_after_stall

    def let_lease_run_out(*arguments):
        clock(LEASE)
        return restart_after_stall(*arguments)

    lock = new("Lock", "name", LEASE, renew=True)
    use(lock)
    replica.kill()
    monkeypatch.setattr(acquire, "restart_after_stall", let_lease_run_out)  # it follows the grant

    with primary.on_stall(lambda: clock(2)), pytest.raises(redbolt.NodesUnavailable, match="lock was free"):
        lock.acquire(blocking=False)
    eventually(lambda: not primary.ask("EXISTS", "name"))


def test_lock_timeout_does_not_say_that_a_free_lock_is_held(primary, new):
    def release_after_the_attempt(argv):
        if argv[0] != b"SET" and not is_count(argv):
            primary.ask("DEL", "name")

    lock = new("Lock", "name", LEASE, blocking=False)
    primary.ask("SET", "name", "another holder", "EX", LEASE)
    with pytest.raises(redbolt.LockTimeout, match="held by somebody else"), lock:
        pass

    primary.proxy.on_command = release_after_the_attempt
    with pytest.raises(redbolt.LockTimeout, match="free by now") as raised, lock:
        pass
    assert "somebody else" not in str(raised.value)


@pytest.mark.slow
@pytest.mark.timing
def test_renewal_succeeds_if_the_replica_takes_longer_than_the_node_timeout(primary, replica, new, clock):
    primary.proxy.shortens_waits = False
    with new("Lock", "name", LEASE, renew=True, node_timeout=0.2) as lock:
        replica.link.delay(down=0.6)
        for _ in range(3):  # beyond the end of the first grant
            clock(LEASE * 0.4)
            eventually(lambda: lock.left() > LEASE * 0.9)
        assert lock.owned()


def test_renewal_outlasts_a_node_timeout_while_it_waits_for_the_replica(primary, replica, new, clock):
    """13 WAITs take longer than the node timeout, but less than the stall."""

    def on_wait():
        clock(0.1)
        if len(primary.proxy.waits) == 13:
            replica.resume()

    with new("Lock", "name", LEASE, renew=True, node_timeout=1) as lock:
        replica.hold()
        primary.proxy.packets.clear()
        primary.proxy.on_wait = on_wait
        clock(LEASE / 2)
        eventually(lambda: lock.left() > LEASE / 2)
        writes = [argv for argv in primary.proxy.commands if argv[0] == b"EVALSHA" or argv[0] == b"SET"]
        assert len(writes) <= 2  # the first may have had to load its script


def test_permit_of_a_plain_semaphore_is_granted_after_a_stall(primary, replica, new, clock):
    semaphore = new("PlainSemaphore", "name")
    semaphore.set_permits(2)
    replica.kill()

    with primary.on_stall(lambda: clock(2)):
        assert semaphore.acquire(blocking=False)
    assert semaphore.available() == 1


@pytest.mark.parametrize("holder_lease", [2, LEASE])
@pytest.mark.usefixtures("untimed_turns")
def test_release_succeeds_if_its_hand_off_stalls_beyond_the_next_lease(
    primary, replica, new, clock, background, holder_lease
):
    holder = new("Lock", "name", holder_lease, node_timeout=1)
    waiter = new("Lock", "name", 2, node_timeout=1)

    def use_waiter():
        with waiter:
            return True

    assert holder.acquire()
    waiting = background.submit(use_waiter)
    eventually(lambda: holder._wait_queue.waiters)
    replica.kill()
    primary.proxy.packets.clear()
    primary.speed_up(clock)

    holder.release()
    assert primary.is_stalled()
    assert waiting.result(10)
