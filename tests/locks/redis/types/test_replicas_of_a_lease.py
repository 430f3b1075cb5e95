"""``replicas=`` belongs to the lease: it applies to every write that prolongs it, by any lock object.

Most tests simulate the replicas with a proxy, which decides how many confirm a write.
"""

from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.actors import each_api
from tests.support.clients import eventually, raw, urls_of
from tests.support.faults import paused
from tests.support.resp import command
from tests.support.stalling_proxy import SCRIPTS, StallingProxy
from tests.system.late_writes.holder import NODE_TIMEOUT, PATIENCE, holding
from tests.system.late_writes.targets import Servers

pytestmark = each_api

NAME = "name"
LEASE = 6000  # so long that no check depends on the machine's speed
WAITS = (b"WAIT", b"WAITAOF")

each_demand = pytest.mark.parametrize(
    "demand", [{"replicas": 2}, {"replicas": 1, "replica_fsync": True}], ids=["more", "fsync"]
)


class Primary(StallingProxy):
    """Answers WAIT and WAITAOF at once.

    Attributes:
        confirming: how many replicas have each write.
        syncing: how many have it on disk.
    """

    confirming = 1
    syncing = 0

    def take_waits(self):
        """Return the WAIT and WAITAOF commands since the last call."""
        with self._lock:
            waits = [argv for argv in self.commands if argv[0] in WAITS]
            self.commands.clear()
        return waits

    def _edit(self, client, argv):
        if argv[0] == b"WAIT":
            return command("EVAL", f"return {self.confirming}", 0)
        if argv[0] == b"WAITAOF":
            return command("EVAL", f"return {{0, {self.syncing}}}", 0)
        return super()._edit(client, argv)


@pytest.fixture
def primary(valkey):
    with Primary(valkey) as proxy:
        yield proxy
        redbolt.close()


@pytest.fixture
def primaries(valkeys):
    with ExitStack() as stack:
        yield [stack.enter_context(Primary(node)) for node in list(valkeys)[:3]]
        redbolt.close()


def lock_on(actors, address, timeout=LEASE, lock_type="ReentrantLock", name=NAME, **options):
    options = {"node_timeout": NODE_TIMEOUT, "blocking_timeout": PATIENCE, **options}
    if options.get("replicas"):
        options.setdefault("replica_timeout", 0.01)
    return actors.lock_on(address, name, timeout, lock_type, **options)


@pytest.fixture
def new_lock(primary, actors):
    return partial(lock_on, actors, primary.url)


@contextmanager
def adopted(actors, first, second):
    """Acquire with one lock object, and hold the lease with another."""
    assert first.acquire()
    second.adopt(actors.do(first.lease.hand_over))
    try:
        yield second
    finally:
        second.release()


def assert_left(lock, seconds):
    """The tolerance covers the allowance for clock drift, and the test's own time."""
    assert 0.93 * seconds < lock.left() <= seconds


def await_renewal(lock, clock):
    left = lock.left()
    clock(0.6 * left)
    eventually(lambda: lock.left() > 0.41 * left, PATIENCE, "a renewal")


def assert_renewals_count_for(lock, clock, seconds):
    for _ in range(2):
        await_renewal(lock, clock)
        assert lock.left() <= seconds
    assert_left(lock, seconds)


def assert_renewal_adds_nothing(lock, primary, clock):
    """Let a renewal become due that the replicas do not confirm, and wait until it has failed."""
    primary.take_waits()
    left = lock.left()
    clock(0.6 * left)

    def has_failed():
        clock(1)  # ends the pause between two tries
        return count_writes(primary) >= 3  # the first write may only find its script missing

    eventually(has_failed, PATIENCE, "a repeated renewal")
    assert 0 < lock.left() <= 0.4 * left


def assert_renewal_needs_replicas(lock, primary, clock):
    assert_renewals_count_for(lock, clock, LEASE)
    primary.confirming = 0
    assert_renewal_adds_nothing(lock, primary, clock)

    primary.confirming = 1
    clock(lock.left() / 2)
    eventually(lambda: lock.left() > LEASE / 2, PATIENCE, "a confirmed renewal")


def pass_three_leases(new_lock, clock):
    """Move the clock in steps, and let the watchdog run after each."""
    with new_lock(name="witness", replicas=1, renew=True) as witness:
        for _ in range(5):
            await_renewal(witness, clock)


def count_writes(primary):
    return sum(argv[0] in (*SCRIPTS, b"SET") for argv in primary.commands)


def holds_on(primary):
    [count] = raw(primary.target, "HVALS", NAME)
    return int(count)


# ---- nested calls on a fixed lease ----


def test_confirmed_nested_calls_restart_the_whole_lease(new_lock, primary, clock):
    with new_lock(replicas=1) as lock:
        primary.take_waits()
        clock(LEASE / 2)
        with lock:
            assert_left(lock, LEASE)
            assert len(primary.take_waits()) == 1
            clock(LEASE / 2)
        assert_left(lock, LEASE)
        assert len(primary.take_waits()) == 1


def test_unconfirmed_nested_acquire_raises_and_adds_neither_a_hold_nor_validity(new_lock, primary, clock):
    with new_lock(replicas=1) as lock:
        clock(LEASE / 2)
        primary.confirming = 0
        with pytest.raises(redbolt.NodesUnavailable, match="only 0 of 1 replicas"):
            lock.acquire(blocking=False)
        assert lock.lease.count == 1
        assert_left(lock, LEASE / 2)
    assert not raw(primary.target, "EXISTS", NAME)


def test_nested_acquire_retries_until_the_replicas_confirm(new_lock, primary, background, clock):
    def catch_up():
        await_retry(primary)
        primary.confirming = 1

    with new_lock(replicas=1) as lock:
        clock(LEASE / 2)
        primary.take_waits()
        primary.confirming = 0
        replicas = background.submit(catch_up)
        with lock:
            replicas.result()
            assert holds_on(primary) == 2
            assert_left(lock, LEASE)


def test_unconfirmed_nested_release_succeeds_but_adds_no_validity(new_lock, primary, clock):
    with new_lock(replicas=1) as lock:
        with lock:
            clock(LEASE / 2)
            primary.confirming = 0
        assert holds_on(primary) == 1
        assert_left(lock, LEASE / 2)


def test_unconfirmed_release_of_a_longer_block_still_shortens_the_lease(new_lock, primary):
    with new_lock(replicas=1) as lock:
        with new_lock(4 * LEASE, replicas=1):
            assert_left(lock, 4 * LEASE)
            primary.confirming = 0
        assert_left(lock, LEASE)


@pytest.mark.parametrize(("unconfirmed", "left"), [(1, LEASE), (2, LEASE / 2), (3, LEASE / 2)])
def test_nested_release_restarts_a_redlock_only_if_the_replicas_of_a_quorum_confirm(
    primaries, actors, clock, unconfirmed, left
):
    with holding("ReentrantRedLock", Servers(primaries, 0), actors.api, actors.engine_kind, clock) as holder:
        holder.acquire(timeout=LEASE, replicas=1)
        holder.enter(timeout=LEASE, replicas=1)
        holder.settle()
        clock(LEASE / 2)
        for each in primaries[:unconfirmed]:
            each.confirming = 0
        holder.do(holder.leave)
        assert_left(holder.lease, left)


def test_nested_calls_with_replica_fsync_need_the_replicas_disk(new_lock, primary, clock):
    primary.syncing = 1
    with new_lock(replicas=1, replica_fsync=True) as lock:
        clock(LEASE / 2)
        primary.syncing = 0
        with pytest.raises(redbolt.NodesUnavailable, match="only 0 of 1 replicas"):
            lock.acquire(blocking=False)
        assert_left(lock, LEASE / 2)

        primary.syncing = 1
        with lock:
            assert_left(lock, LEASE)
        assert {argv[0] for argv in primary.take_waits()} == {b"WAITAOF"}


def test_block_with_the_same_settings_and_no_confirm_reentry_sends_no_wait(new_lock, primary):
    with new_lock(replicas=1):
        primary.take_waits()
        with new_lock(replicas=1, confirm_reentry=False):
            pass
        assert primary.take_waits() == []


# ---- renewals ----


@pytest.mark.every_case
def test_renewal_counts_in_full_but_only_if_the_replicas_confirm(new_lock, primary, clock):
    with new_lock(lock_type="Lock", replicas=1, renew=True) as lock:
        assert_renewal_needs_replicas(lock, primary, clock)


def test_renewal_with_replica_fsync_needs_the_replicas_disk(new_lock, primary, clock):
    primary.syncing = 1
    with new_lock(lock_type="Lock", replicas=1, replica_fsync=True, renew=True) as lock:
        assert_renewals_count_for(lock, clock, LEASE)
        primary.syncing = 0
        assert_renewal_adds_nothing(lock, primary, clock)


def test_lease_is_lost_if_no_renewal_is_confirmed(new_lock, primary, clock):
    lock = new_lock(lock_type="Lock", replicas=1, renew=True)
    assert lock.acquire()
    lease = lock.lease
    primary.confirming = 0
    assert_renewal_adds_nothing(lock, primary, clock)
    clock(0.4 * LEASE)
    eventually(lease.lost.is_set, PATIENCE, "the loss is reported")
    assert not lease.held
    with suppress(redbolt.LockLost):  # the server's clock has not moved, so it may still have the key
        lock.release()


@pytest.mark.parametrize("inner_replicas", [1, 0])
def test_renewal_that_a_nested_block_starts_needs_the_replicas_of_the_lease(
    new_lock, primary, clock, inner_replicas
):
    with new_lock(replicas=1), new_lock(replicas=inner_replicas, renew=True) as inner:
        assert_renewal_needs_replicas(inner, primary, clock)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("adopter_replicas", [1, 0, None])
def test_adopted_lease_is_renewed_in_full_with_its_own_replicas(
    new_lock, primary, actors, clock, is_running, adopter_replicas
):
    """The adopter calls no ``reacquire()``."""
    giver = new_lock(lock_type="Lock", replicas=1, renew=is_running)
    with adopted(actors, giver, new_lock(lock_type="Lock", replicas=adopter_replicas, renew=True)) as lock:
        assert_left(lock, LEASE)
        assert_renewal_needs_replicas(lock, primary, clock)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(("giver_replicas", "warns"), [(0, True), (1, False)])
def test_adopter_with_replicas_warns_if_the_renewals_are_unconfirmed(
    new_lock, actors, caplog, is_running, giver_replicas, warns
):
    giver = new_lock(lock_type="Lock", replicas=giver_replicas, renew=is_running)
    with adopted(actors, giver, new_lock(lock_type="Lock", replicas=1, renew=True)):
        assert ("no replica confirms its renewals" in caplog.text) == warns


def test_fixed_lease_has_its_whole_length_again_after_a_renewed_block(new_lock, clock):
    with new_lock(replicas=1) as lock:
        with new_lock(replicas=1, renew=True):
            await_renewal(lock, clock)
        assert_left(lock, LEASE)
        lock.extend(2 * LEASE, replace_ttl=True)
        assert_left(lock, 2 * LEASE)


def test_renewal_goes_on_after_an_unconfirmed_release_until_a_nested_call_is_confirmed(
    new_lock, primary, clock
):
    with new_lock(replicas=1) as lock:
        with new_lock(replicas=1, renew=True):
            primary.confirming = 0
        primary.confirming = 1
        assert_renewals_count_for(lock, clock, LEASE)

        with lock, new_lock(name="witness", renew=True) as witness:
            assert_left(lock, LEASE)
            await_renewal(witness, clock)
            assert_left(lock, 0.41 * LEASE)


def test_confirmed_nested_acquire_restarts_max_hold(new_lock, clock):
    with new_lock(replicas=1, renew=True, max_hold=LEASE) as lock:
        clock(0.6 * LEASE)
        with lock:
            assert_left(lock, LEASE)


@pytest.mark.parametrize("extension", [0, 9 * LEASE])
def test_unconfirmed_nested_acquire_with_max_hold_leaves_the_outer_lease_as_it_is(
    new_lock, primary, extension
):
    with new_lock(replicas=1) as outer:
        if extension:
            outer.extend(extension)
        primary.confirming = 0
        with pytest.raises(redbolt.NodesUnavailable):
            new_lock(LEASE / 3, replicas=1, renew=True, max_hold=LEASE / 3).acquire(blocking=False)
        assert_left(outer, LEASE + extension)
        assert not outer.lease.renewed


def test_unconfirmed_nested_acquire_shortly_before_max_hold_leaves_the_lease_as_it_is(
    new_lock, primary, clock
):
    with new_lock(replicas=1, renew=True, max_hold=LEASE) as lock:
        clock(0.6 * LEASE)
        primary.confirming = 0
        with pytest.raises(redbolt.NodesUnavailable):
            lock.acquire(blocking=False)
        assert_left(lock, 0.4 * LEASE)


def test_extension_outlasts_the_max_hold_of_nested_blocks(new_lock, clock):
    inner = new_lock(replicas=1, renew=True, max_hold=2 * LEASE)
    with new_lock(replicas=1) as outer:
        outer.extend(9 * LEASE)
        with inner, inner:
            pass_three_leases(new_lock, clock)
        assert_left(outer, 7.1 * LEASE)


def test_extension_outlasts_the_max_hold_of_a_block_whose_release_is_unconfirmed(new_lock, primary, clock):
    with new_lock(replicas=1) as outer:
        with new_lock(replicas=1, renew=True, max_hold=2 * LEASE):
            primary.confirming = 0
        primary.confirming = 1
        outer.extend(10 * LEASE, replace_ttl=True)
        assert_left(outer, 10 * LEASE)
        pass_three_leases(new_lock, clock)
        assert_left(outer, 7.1 * LEASE)


@pytest.mark.parametrize(("unconfirmed", "is_renewed"), [(1, True), (2, False)])
def test_redlock_is_renewed_only_if_the_replicas_of_a_quorum_confirm(
    primaries, actors, clock, unconfirmed, is_renewed
):
    with holding("RedLock", Servers(primaries, 0), actors.api, actors.engine_kind, clock) as holder:
        holder.acquire(timeout=LEASE, replicas=1, renew=True)
        for each in primaries[:unconfirmed]:
            each.confirming = 0
        if is_renewed:
            assert_renewals_count_for(holder.lease, clock, LEASE)
        else:
            assert_renewal_adds_nothing(holder.lease, primaries[0], clock)


# ---- shortenings ----


def test_renewal_after_a_shortening_counts_only_if_the_replicas_confirm(new_lock, primary, clock):
    with new_lock(replicas=1, renew=True) as lock:
        new_lock(0.75 * LEASE).reacquire()  # with less left, a renewal would be due at once
        assert_left(lock, 0.75 * LEASE)
        primary.confirming = 0
        assert_renewal_adds_nothing(lock, primary, clock)


def test_shortening_that_only_the_replicas_miss_sets_no_cap(new_lock, primary):
    with new_lock(lock_type="Lock", replicas=1) as lock:
        primary.confirming = 0
        with pytest.raises(redbolt.NodesUnavailable):
            lock.extend(LEASE / 2, replace_ttl=True)
        assert_left(lock, LEASE / 2)

        primary.confirming = 1
        lock.extend(2 * LEASE, replace_ttl=True)
        assert_left(lock, 2 * LEASE)


def test_shortening_of_a_redlock_waits_for_replicas_only_after_its_first_write(primaries, actors):
    with lock_on(actors, urls_of(primaries), lock_type="RedLock", replicas=1) as lock:
        lock.extend(LEASE / 2, replace_ttl=True)
        assert_left(lock, LEASE / 2)
        sent = [[argv for argv in each.commands if argv[0] in SCRIPTS + WAITS] for each in primaries]

    shortened = [commands for commands in sent if commands and commands[-1][-1] == b"shorten"]
    assert len(shortened) >= 2
    for *_, first_write, wait, _ in shortened:
        assert first_write[0] in SCRIPTS
        assert wait[0] == b"WAIT"


# ---- several primaries ----


def test_redlock_is_granted_and_extended_only_if_the_replicas_of_a_quorum_confirm(primaries, actors):
    lock = lock_on(actors, urls_of(primaries), lock_type="RedLock", replicas=1)
    primaries[0].confirming = primaries[1].confirming = 0
    with pytest.raises(redbolt.NodesUnavailable, match="only 0 of 1 replicas"):
        lock.acquire(blocking=False)
    eventually(lambda: not any(raw(each.target, "EXISTS", NAME) for each in primaries), PATIENCE)

    primaries[1].confirming = 1
    with lock:
        assert_extension_needs_replicas(lock, primaries[1])


# ---- a lock object without replicas ----


def test_block_of_a_lock_without_replicas_restarts_the_lease_only_if_they_confirm(new_lock, primary, clock):
    with new_lock(replicas=1) as lock:
        clock(LEASE / 2)
        primary.confirming = 0
        with pytest.raises(redbolt.NodesUnavailable, match="only 0 of 1 replicas"):
            new_lock().acquire(blocking=False)
        assert_left(lock, LEASE / 2)

        primary.confirming = 1
        with new_lock():
            assert_left(lock, LEASE)


def assert_extension_needs_replicas(lock, primary):
    primary.confirming = 0
    with pytest.raises(redbolt.NodesUnavailable):
        lock.extend(2 * LEASE, replace_ttl=True)
    assert_left(lock, LEASE)

    primary.confirming = 1
    lock.extend(3 * LEASE, replace_ttl=True)
    assert_left(lock, 3 * LEASE)


def test_extension_through_a_lock_without_replicas_needs_those_of_the_lease(new_lock, primary):
    with new_lock(replicas=1):
        assert_extension_needs_replicas(new_lock(), primary)


@pytest.mark.parametrize(("first", "second"), [(1, 0), (0, 1)])
def test_extension_of_an_adopted_lease_needs_the_replicas_of_either_lock(
    new_lock, primary, actors, first, second
):
    locks = [new_lock(lock_type="Lock", replicas=replicas) for replicas in (first, second)]
    with adopted(actors, *locks) as lock:
        assert_extension_needs_replicas(lock, primary)


def test_inner_lock_needs_its_replicas_only_for_its_own_calls(new_lock, primary):
    with new_lock() as lock:
        with new_lock(replicas=1) as inner:
            assert_extension_needs_replicas(inner, primary)
        primary.confirming = 0
        lock.extend(4 * LEASE, replace_ttl=True)
        assert_left(lock, 4 * LEASE)


def test_next_lease_does_not_inherit_the_replicas(new_lock, primary):
    lock = new_lock()
    with lock, new_lock(replicas=1):
        pass
    primary.take_waits()
    with lock, lock:
        lock.extend(LEASE)
    assert primary.take_waits() == []


# ---- an inner lock that asks for more ----


@each_demand
@pytest.mark.parametrize(("timeout", "confirm_reentry"), [(2 * LEASE, True), (LEASE, False)])
def test_inner_lock_whose_further_demand_is_not_met_fails_and_leaves_no_hold(
    new_lock, primary, demand, timeout, confirm_reentry
):
    inner = new_lock(timeout, confirm_reentry=confirm_reentry, **demand)
    with new_lock(replicas=1) as lock:
        with pytest.raises(redbolt.NodesUnavailable):
            inner.acquire(blocking=False)
        assert lock.lease.count == 1
        assert_left(lock, LEASE)
        assert lock.extend(LEASE)  # the lease has not taken over the demand
        assert holds_on(primary) == 1
    assert not raw(primary.target, "EXISTS", NAME)


def await_retry(primary):
    """An attempt has at most two writes, and each may first find its script missing."""
    eventually(lambda: count_writes(primary) >= 5, PATIENCE, "a second attempt")


@each_demand
def test_inner_lock_retries_until_its_further_demand_is_met(new_lock, primary, background, demand):
    def catch_up():
        await_retry(primary)
        primary.confirming = primary.syncing = 2

    with new_lock(replicas=1):
        primary.take_waits()
        replicas = background.submit(catch_up)
        with new_lock(2 * LEASE, **demand) as inner:
            replicas.result()
            assert holds_on(primary) == 2
            assert_left(inner, 2 * LEASE)


def test_inner_lock_with_more_replicas_gives_up_at_its_blocking_timeout(new_lock, primary, background, clock):
    def pass_the_deadline():
        await_retry(primary)
        clock(5)

    with new_lock(replicas=1) as lock:
        primary.take_waits()
        deadline = background.submit(pass_the_deadline)
        with pytest.raises(redbolt.NodesUnavailable):
            new_lock(replicas=2).acquire(blocking_timeout=5)
        deadline.result()
        assert lock.lease.count == 1
        assert_left(lock, LEASE)
    assert not raw(primary.target, "EXISTS", NAME)


def test_inner_lock_with_more_replicas_takes_a_new_lease_once_the_outer_one_ends(
    new_lock, primary, background, clock
):
    def end_the_lease():
        await_retry(primary)
        clock(LEASE)
        primary.confirming = 2

    outer = new_lock(replicas=1)
    assert outer.acquire()
    lease = outer.lease
    primary.take_waits()
    ending = background.submit(end_the_lease)
    with new_lock(replicas=2, blocking_timeout=2 * LEASE) as inner:
        ending.result()
        assert not lease.held
        assert inner.lease is not lease
        assert holds_on(primary) == 1


# ---- a real replica ----


@pytest.fixture(scope="module")
def two_servers():
    with LocalNodes(2, config=("--repl-diskless-sync-delay", "0")) as servers:
        yield servers


@pytest.fixture
def pair(two_servers):
    """A primary, and a replica that confirms its writes."""
    primary, replica = two_servers
    raw(primary, "FLUSHALL")
    raw(replica, "REPLICAOF", primary.host, primary.port)
    eventually(lambda: raw(replica, "INFO", "replication")["master_link_status"] == "up", PATIENCE)
    return primary, replica


def promote(primary, replica):
    raw(replica, "REPLICAOF", "NO", "ONE")
    eventually(lambda: not raw(primary, "INFO", "replication")["connected_slaves"], PATIENCE)


@pytest.mark.heavy
def test_promoted_replica_keeps_the_key_for_as_long_as_the_lease_lasts_after_a_nested_acquire(pair, actors):
    primary, replica = pair
    with lock_on(actors, primary.url, replicas=1, replica_timeout=0.05) as lock:
        promote(primary, replica)
        with pytest.raises(redbolt.NodesUnavailable, match="replica"):
            lock_on(actors, primary.url, 2 * LEASE).acquire(blocking=False)
        assert raw(primary, "TTL", NAME) > LEASE
        assert lock.left() <= raw(replica, "TTL", NAME)


@pytest.mark.heavy
def test_semaphore_that_repeats_an_unconfirmed_extension_with_less_time_fails_again(pair, actors):
    primary, replica = pair
    options = {"replicas": 1, "replica_timeout": 0.05, "node_timeout": NODE_TIMEOUT}
    semaphore = actors.classes.Semaphore(
        primary.url, NAME, 1, timeout=LEASE, blocking_timeout=PATIENCE, engine=actors.engine_kind, **options
    )
    with semaphore, paused(replica):
        with pytest.raises(redbolt.NodesUnavailable):
            semaphore.extend(2 * LEASE)
        permits = raw(primary, "ZRANGE", "{name}:timeout", 0, -1, "WITHSCORES")

        # WAIT covers only the writes of its own connection, so the next call needs a new one.
        raw(primary, "CLIENT", "KILL", "TYPE", "normal")
        with suppress(redbolt.NodesUnavailable):
            semaphore.owned()  # finds the closed connection
        with pytest.raises(redbolt.NodesUnavailable, match="replica"):
            semaphore.extend(LEASE)
        assert_left(semaphore, LEASE)
        assert raw(primary, "ZRANGE", "{name}:timeout", 0, -1, "WITHSCORES") == permits
