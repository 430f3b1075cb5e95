"""With ``confirm_reentry=False``, nested holds are counted in the process."""

import pickle
import queue
from functools import partial

import pytest

import redbolt
from redbolt import LockError, LockLost
from redbolt._base.log import warn_once
from tests.support.actors import each_api
from tests.support.clients import eventually, raw

LEASE = 600


@pytest.fixture
def local_lock(lock_server):
    return partial(lock_server.lock, timeout=LEASE, confirm_reentry=False)


def scripts_run(node):
    stats = raw(node, "INFO", "commandstats")
    return sum(entry["calls"] for name, entry in stats.items() if name.startswith("cmdstat_eval"))


@each_api
@pytest.mark.parametrize(
    "kind", ["reentrant_lock", "reentrant_red_lock", "fenced_lock", "fair_lock", "read", "write"]
)
def test_nested_acquire_and_release_send_no_commands(actors, engine_kind, valkey, kind):
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    factory = api.connect(valkey.url, engine=engine_kind, node_timeout=10, confirm_reentry=False)
    is_side = kind in ("read", "write")
    lock = getattr(factory.read_write_lock("name"), kind) if is_side else getattr(factory, kind)("name")
    assert actors.do(lock.acquire)
    before = scripts_run(valkey)

    assert actors.do(lock.acquire)
    assert actors.do(lock.acquire)
    assert actors.do(lambda: lock.hold_count) == 3
    actors.do(lock.release)
    actors.do(lock.release)

    assert scripts_run(valkey) == before
    assert raw(valkey, "EXISTS", "name")
    actors.do(lock.release)
    assert not raw(valkey, "EXISTS", "name")


@each_api
def test_nested_acquire_does_not_reset_lease(local_lock, clock):
    with local_lock() as lock:
        clock(LEASE / 2)
        with local_lock(timeout=LEASE - 1):
            assert lock.left() < LEASE / 2
        assert lock.left() < LEASE / 2


@each_api
@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ({}, {"timeout": 2 * LEASE}),
        ({}, {"renew": True}),
        ({"renew": True, "max_hold": 2 * LEASE}, {"renew": True}),
    ],
    ids=["longer lease", "renewal", "longer max_hold"],
)
def test_nested_acquire_contacts_server_if_it_needs_longer_lease_or_renewal(
    lock_server, local_lock, outer, inner
):
    with local_lock(**outer) as lock:
        with local_lock(**inner):
            assert lock_server.counts() == [2]
        assert lock_server.counts() == [1]
        assert lock.left() < LEASE
        assert lock.lease.renewed == bool(outer)


def test_nested_acquire_with_same_max_hold_is_counted_locally(lock_server, local_lock):
    lock = local_lock(renew=True, max_hold=2 * LEASE)
    with lock, lock:
        assert lock_server.counts() == [1]


def test_nested_acquire_lengthens_a_shortened_lease(local_lock):
    with local_lock() as lock:
        lock.extend(60, replace_ttl=True)
        with lock:
            assert lock.left() > 60


@each_api
def test_server_hold_count_excludes_local_reentries_in_mixed_nesting(lock_server, local_lock):
    default = lock_server.lock(timeout=LEASE)
    with default, local_lock():
        with default, local_lock():
            assert (default.hold_count, lock_server.counts()) == (4, [2])
        assert lock_server.counts() == [1]
    assert lock_server.locks() == []


@each_api
def test_extend_in_nested_block_persists_after_block_exits(lock_server, local_lock):
    with local_lock() as lock:
        with lock:
            lock.extend(LEASE)
        assert lock_server.counts() == [1]
        assert lock.left() > LEASE
        lock_server.assert_ttl(LEASE + 1, 2 * LEASE)


def test_out_of_order_releases_keep_lock_and_stop_renewal_with_last_renewing_hold(lock_server, local_lock):
    outer, renewed, fixed = (
        local_lock(renew=True),
        local_lock(timeout=300, renew=True),
        local_lock(timeout=100),
    )
    for lock in outer, renewed, fixed:
        assert lock.acquire()

    outer.release()
    assert lock_server.counts() == [1]
    assert fixed.lease.renewed
    renewed.release()
    assert not fixed.lease.renewed
    fixed.release()
    assert lock_server.locks() == []


@each_api
def test_expired_lease_is_not_reentered(lock_server, local_lock, clock):
    lock = local_lock()
    assert lock.acquire()
    lock_server.ask("DEL", "name")
    lock_server.ask("HSET", "name", "another holder", 1)
    clock(LEASE)

    assert not lock.acquire(blocking=False)
    with pytest.raises(LockLost):
        lock.release()


@each_api
def test_expiry_calls_nested_on_lost_and_fails_nested_release(local_lock, clock):
    reasons = queue.SimpleQueue()
    outer, inner = local_lock(), local_lock(on_lost=lambda lease, reason: reasons.put(reason))
    assert outer.acquire()
    assert inner.acquire()

    clock(LEASE)

    assert reasons.get(timeout=20) == "it ran out"
    with pytest.raises(LockLost):
        inner.release()


@each_api
def test_deleted_key_is_reported_by_final_release(lock_server, local_lock):
    lock = local_lock()
    assert lock.acquire()
    lock_server.ask("DEL", "name")
    with lock:
        assert lock.hold_count == 2

    with pytest.raises(LockLost):
        lock.release()


def test_waiter_gets_lock_only_after_final_release(lock_server, local_lock, background):
    lock = local_lock()

    def wait():
        with lock:
            return lock.hold_count, lock_server.counts()

    with lock:
        with lock:
            waiter = background.submit(wait)
            eventually(lambda: lock._wait_queue.waiters)
        assert lock.owned()
    assert waiter.result(60) == (1, [1])


def test_transaction_commits_only_if_nested_holds_are_released(lock_server, local_lock):
    lock = local_lock()
    with lock.transaction("data") as transaction, lock:
        transaction.set("data", "first")
    with pytest.raises(LockError, match="not released"), lock.transaction("data"):
        lock.acquire()

    assert lock_server.ask("GET", "data") == b"first"
    assert lock_server.counts() == []


def test_confirm_reentry_from_connect_applies_to_decorator_without_warning(lock_server, caplog):
    warn_once.cache_clear()
    factory = redbolt.connect(lock_server.node.url, confirm_reentry=False)
    reentrant = factory.locked("name", lock_class=redbolt.ReentrantLock)

    assert reentrant(reentrant(lambda: lock_server.counts()))() == [1]

    factory.locked("plain")(lambda: None)()
    factory.lock("plain")
    factory.semaphore("permits", 2)
    redbolt.Lock(factory, "plain")
    assert not caplog.messages


@pytest.mark.parametrize("kind", ["lock", "red_lock", "multi_lock"])
def test_non_reentrant_lock_warns_about_confirm_reentry(valkey, caplog, kind):
    redbolt.close()
    warn_once.cache_clear()
    getattr(redbolt.connect(valkey.url), kind)("name", confirm_reentry=False)
    assert "confirm_reentry has no effect" in caplog.text


def test_pickle_keeps_confirm_reentry(lock_server, local_lock):
    copy = pickle.loads(pickle.dumps(local_lock()))
    with copy, copy:
        assert lock_server.counts() == [1]


@pytest.mark.parametrize("confirm_reentry", [True, False])
def test_adopted_lease_is_still_renewed_after_nested_block(lock_server, confirm_reentry):
    fixed, renewed = lock_server.lock(), lock_server.lock(timeout=None, confirm_reentry=confirm_reentry)
    assert fixed.acquire()
    lease = fixed.lease
    lease.hand_over()
    renewed.adopt(lease)

    with renewed:
        pass

    assert lease.renewed
    renewed.release()
