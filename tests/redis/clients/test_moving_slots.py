"""Held locks can be renewed, extended and released while their slot is migrating."""

import asyncio
import time
from contextlib import closing
from itertools import count

import pytest

import redbolt
import redbolt.asyncio
from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster
from tests.redis.clients.test_cluster import SlotMove
from tests.support.actors import APIS, Actors
from tests.support.clients import Client, eventually, raw
from tests.support.timing_checks import timing_check

KEY_PLACEMENTS = {
    "old server": lambda key, name: False,
    "new server": lambda key, name: True,
    "lock first": lambda key, name: key == name,
    "lock last": lambda key, name: key != name,
}
"""Predicates for whether a key has already moved, given the key and the lock's name."""
LOCK_FACTORIES = {
    "lock": lambda make: make("Lock"),
    "reentrant": lambda make: make("ReentrantLock"),
    "fenced": lambda make: make("FencedLock"),
    "fair": lambda make: make("FairLock"),
    "read": lambda make: make("ReadWriteLock").read,
    "write": lambda make: make("ReadWriteLock").write,
    "semaphore": lambda make: make("Semaphore", permits=1),
}
REDISSON_OWNER = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"
_numbers = count()


@pytest.fixture(scope="module")
def cluster(server):
    config = ("--cluster-allow-replica-migration", "no")
    with LocalCluster(replicas=0, node_timeout=30, server=server, config=config) as made:
        yield made
        redbolt.close()


class MoveWithLocks(SlotMove):
    """A lock name with its own slot, and the callers that use it."""

    def __init__(self, cluster, api, engine_kind, placement):
        self.name = f"{{moving {next(_numbers)}}}"
        super().__init__(cluster, self.name)
        self.actors = Actors(api, engine_kind, cluster)
        self.module = redbolt if api == "threads" else redbolt.asyncio
        self.do = self.actors.new().do
        self.has_moved = KEY_PLACEMENTS[placement]

    def lock(self, lock_type, timeout=600, **options):
        return LOCK_FACTORIES[lock_type](
            lambda kind, **more: self.actors.lock(kind, timeout, self.name, **options, **more)
        )

    def begin(self):
        super().begin()
        for key in send_command(self.source, "CLUSTER", "GETKEYSINSLOT", self.slot, 100):
            if self.has_moved(key, self.name):
                send_command(self.source, "MIGRATE", self.target.host, self.target.port, key, 0, 5000)

    def finish(self):
        """Complete the migration. This fails if a key exists on both servers."""
        self.keys()
        self.end()

    def is_free(self, lock_type):
        """Whether another caller can immediately acquire a lock that conflicts with ``lock_type``."""
        other, do = self.lock("write" if lock_type == "read" else lock_type), self.actors.new().do
        is_acquired = do(lambda: other.acquire(blocking=False))
        if is_acquired:
            do(other.release)
        return is_acquired

    def close(self):
        self.actors.close()


@pytest.fixture(params=[(api, placement) for api in APIS for placement in KEY_PLACEMENTS], ids="-".join)
def scenario(request, cluster, engine_kind):
    api, placement = request.param
    with closing(MoveWithLocks(cluster, api, engine_kind, placement)) as made:
        yield made


@pytest.mark.parametrize("lock_type", LOCK_FACTORIES)
@pytest.mark.heavy
def test_lock_can_be_released_during_slot_migration(scenario, lock_type):
    lock = scenario.lock(lock_type)
    holds = 1 if lock_type in ("lock", "semaphore") else 2
    for _ in range(holds):
        assert scenario.do(lock.acquire)
    scenario.begin()
    for _ in range(holds):
        assert scenario.do(lock.owned)
        scenario.do(lock.release)
    scenario.finish()
    assert scenario.is_free(lock_type)
    if lock_type == "semaphore":
        assert scenario.do(lock.available) == 1


@pytest.mark.parametrize("lock_type", LOCK_FACTORIES)
def test_lock_can_be_extended_during_slot_migration(scenario, lock_type):
    lock = scenario.lock(lock_type, 60)
    scenario.do(lock.acquire)
    scenario.begin()
    assert scenario.do(lambda: lock.extend(600))
    scenario.finish()
    if lock_type == "semaphore":
        _, end_ms = raw(scenario.target, "ZRANGE", f"{scenario.name}:timeout", 0, -1, "WITHSCORES")
        assert float(end_ms) / 1000 > time.time() + 600
    else:
        for key in (scenario.name, *raw(scenario.target, "KEYS", f"{scenario.name}:*")):
            assert raw(scenario.target, "TTL", key) > 600
    assert not scenario.is_free(lock_type)
    scenario.do(lock.release)


@pytest.mark.parametrize("lock_type", ["read", "semaphore"])
def test_lease_can_be_shortened_during_slot_migration(scenario, lock_type):
    lock = scenario.lock(lock_type, 60)
    scenario.do(lock.acquire)
    scenario.begin()
    assert scenario.do(lambda: lock.extend(30, replace_ttl=True))
    scenario.finish()
    if lock_type == "semaphore":
        _, end_ms = raw(scenario.target, "ZRANGE", f"{scenario.name}:timeout", 0, -1, "WITHSCORES")
        assert float(end_ms) / 1000 <= time.time() + 30
    else:
        [timeout_key] = raw(scenario.target, "KEYS", f"{scenario.name}:*")
        assert 0 < raw(scenario.target, "TTL", timeout_key) <= 30
    scenario.do(lock.release)


@pytest.mark.parametrize("lock_type", LOCK_FACTORIES)
def test_release_reports_a_lost_lock_during_slot_migration(scenario, lock_type):
    lock = scenario.lock(lock_type)
    scenario.do(lock.acquire)
    raw(scenario.source, "DEL", f"{scenario.name}:timeout" if lock_type == "semaphore" else scenario.name)
    scenario.begin()
    with pytest.raises(redbolt.LockLost):
        scenario.do(lock.release)
    scenario.finish()


@pytest.mark.timing
@pytest.mark.parametrize("lock_type", ["read", "semaphore"])
def test_lease_is_renewed_during_slot_migration(scenario, lock_type):
    redbolt.close()  # stops the cluster's renewal thread if an earlier test started it
    lock = scenario.lock(lock_type, 1, renew=True)
    scenario.do(lock.acquire)
    scenario.begin()
    lease = scenario.do(lambda: lock.lease)
    until_ns = lease._expiry_ns + 1_000_000_000
    eventually(lambda: lease._expiry_ns > until_ns, 10)
    scenario.finish()
    is_free = scenario.is_free(lock_type)
    is_held = scenario.do(lambda: lock.held)
    assert not (is_free and is_held)
    with timing_check(redbolt.LockLost):
        assert not is_free
        scenario.do(lock.release)


@pytest.mark.parametrize("first", ["read", "write"])
def test_remaining_reader_keeps_the_lock_after_a_release_during_migration(scenario, first):
    leaving, staying = scenario.lock(first), scenario.lock("read", 60)
    do = scenario.do if first == "write" else scenario.actors.new().do
    scenario.do(leaving.acquire)
    do(staying.acquire)
    are_together = scenario.has_moved(scenario.name, scenario.name) == scenario.has_moved(
        "other", scenario.name
    )
    scenario.begin()
    scenario.do(leaving.release)
    scenario.finish()
    assert not scenario.is_free("read")
    assert (raw(scenario.target, "TTL", scenario.name) <= 60) == are_together
    do(staying.release)
    assert scenario.is_free("read")


def test_reader_whose_own_key_is_on_the_other_server_is_not_treated_as_expired(scenario):
    leaving, staying, do = scenario.lock("read"), scenario.lock("read", 60), scenario.actors.new().do
    scenario.do(leaving.acquire)
    do(staying.acquire)
    owner, has_moved = do(lambda: staying.lease.value).decode(), scenario.has_moved
    scenario.has_moved = lambda key, name: has_moved(name, name) != (f":{owner}:" in key)
    scenario.begin()
    scenario.do(leaving.release)
    scenario.finish()
    assert not scenario.is_free("read")
    do(staying.release)


def test_fair_lock_release_during_migration_notifies_the_waiter_and_keeps_the_queue(scenario):
    lock = scenario.lock("fair")
    queue, timeouts = f"redisson_lock_queue:{scenario.name}", f"redisson_lock_timeout:{scenario.name}"
    scenario.do(lock.acquire)
    raw(scenario.source, "RPUSH", queue, REDISSON_OWNER)
    raw(scenario.source, "ZADD", timeouts, int(time.time() + 300) * 1000, REDISSON_OWNER)
    has_moved = scenario.has_moved
    scenario.has_moved = lambda key, name: has_moved(name if key == queue else key, name)
    # Subscribe where the release runs, because the cluster bus does not guarantee delivery.
    with Client(scenario.target if has_moved(scenario.name, scenario.name) else scenario.source) as waiter:
        waiter.ask("SUBSCRIBE", f"redisson_lock__channel:{scenario.name}:{REDISSON_OWNER}")
        scenario.begin()
        scenario.do(lock.release)
        assert b"message" in waiter.read()
    scenario.finish()
    assert not raw(scenario.target, "EXISTS", scenario.name)
    assert raw(scenario.target, "LRANGE", queue, 0, -1) == [REDISSON_OWNER.encode()]
    assert raw(scenario.target, "ZCARD", timeouts) == 1


@pytest.mark.parametrize("lock_type", ["reentrant", "fair", "read", "write"])
def test_force_unlock_frees_the_lock_during_slot_migration(scenario, lock_type):
    scenario.actors.new().do(scenario.lock(lock_type).acquire)
    scenario.begin()
    assert scenario.do(scenario.lock(lock_type).force_unlock)
    scenario.finish()
    assert scenario.is_free(lock_type)


@pytest.mark.timing  # on a slow machine a request may time out, which hides the loss
@pytest.mark.parametrize("lost", [None, "", "a", "b"])
def test_multi_lock_can_be_released_during_slot_migration(scenario, lost):
    names = [scenario.name + end for end in ("", "a", "b")]
    locks = scenario.module.MultiLock([scenario.actors.lock("Lock", 600, name) for name in names])
    scenario.do(locks.acquire)
    if lost is not None:
        raw(scenario.source, "DEL", scenario.name + lost)
    scenario.begin()
    if lost is None:
        scenario.do(locks.release)
    else:
        started = time.monotonic()
        with pytest.raises(redbolt.LockLost):
            scenario.do(locks.release)
            with timing_check():  # an unreported loss is acceptable only after a node timeout
                assert time.monotonic() - started < 2
    scenario.finish()
    assert not raw(scenario.target, "EXISTS", *names)


@pytest.mark.parametrize("has_run", [False, True])
def test_once_job_is_recorded_and_released_during_slot_migration(scenario, has_run):
    record = f"redbolt_once:{scenario.name}"
    if has_run:
        raw(scenario.source, "MSET", record, "1 1", f"{record}:last", "1 1")
    has_moved, runs = scenario.has_moved, []
    scenario.has_moved = lambda key, name: has_moved(key, name) and not key.endswith(":last")

    def job():
        runs.append(len(runs) or scenario.begin())

    async def job_of_a_task():
        await asyncio.to_thread(job)

    once = redbolt.once(
        scenario.cluster.url, scenario.name.replace("{", "{{").replace("}", "}}"), "1h", node_timeout=2
    )
    call = once(job if scenario.module is redbolt else job_of_a_task)
    scenario.do(call)
    scenario.finish()
    assert not raw(scenario.target, "EXISTS", scenario.name)
    scenario.do(call)
    assert len(runs) == 1


@pytest.mark.heavy
def test_plain_semaphore_permit_can_be_released_during_slot_migration(scenario):
    permits = scenario.module.PlainSemaphore(scenario.cluster.url, scenario.name, node_timeout=2)
    scenario.do(permits.release)
    assert scenario.do(permits.acquire)
    scenario.begin()
    scenario.do(permits.release)
    scenario.finish()
    assert scenario.do(permits.available) == 1
