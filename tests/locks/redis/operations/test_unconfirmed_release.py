"""With ``confirm_release=False``, a release is sent without waiting for its reply."""

import pickle
from concurrent.futures import wait
from contextlib import suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt._locks.redis.operations import unconfirmed
from redbolt._redis.pure.maintenance import Maintenance
from tests.locks.redis.types.test_interrupts import Interrupt, run_with_interrupt
from tests.support.actors import actors_on_valkey
from tests.support.clients import eventually, raw
from tests.support.programs import finish, program
from tests.support.proxy import FaultProxy

actors = actors_on_valkey

LOCK_FACTORIES = {
    "Lock": lambda api, url, **options: api.Lock(url, "name", **options),
    "RedLock": lambda api, url, **options: api.RedLock([url], "name", **options),
    "ReentrantLock": lambda api, url, **options: api.ReentrantLock(url, "name", **options),
    "FairLock": lambda api, url, **options: api.FairLock(url, "name", **options),
    "write": lambda api, url, **options: api.ReadWriteLock(url, "name", **options).write,
    "read": lambda api, url, **options: api.ReadWriteLock(url, "name", **options).read,
    "Semaphore": lambda api, url, **options: api.Semaphore(url, "name", permits=1, **options),
    "connect": lambda api, url, **options: api.connect(url, **options).lock("name"),
}


@pytest.fixture
def proxy(valkey):
    with FaultProxy(valkey) as fault_proxy:
        yield fault_proxy


def make_lock(actors, url, kind="Lock", **options):
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    options = {"confirm_release": False, "engine": actors.engine_kind, "node_timeout": 10, **options}
    return LOCK_FACTORIES[kind](api, url, **options)


def wait_for_pending_releases():
    eventually(lambda: not unconfirmed._state.pending and not unconfirmed._state.reader.is_running, 15)


def is_free(valkey, kind):
    other_lock = LOCK_FACTORIES["write" if kind == "read" else kind](redbolt, valkey.url)
    return not other_lock.locked()


@pytest.mark.every_case
@pytest.mark.parametrize("kind", LOCK_FACTORIES)
@pytest.mark.heavy
def test_unconfirmed_release_returns_before_reaching_the_server(actors, valkey, proxy, kind, caplog):
    lock, holder = make_lock(actors, proxy.url, kind), actors.new()
    assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(lock.release)
    assert not holder.do(lambda: lock.held)
    assert raw(valkey, "KEYS", "*name*")

    proxy.clear_faults()
    eventually(lambda: is_free(valkey, kind))
    wait_for_pending_releases()
    assert caplog.messages == []


@pytest.mark.parametrize("kind", ["Lock", "ReentrantLock"])
def test_acquire_is_not_refused_by_a_pending_release_of_the_same_process(actors, valkey, proxy, kind):
    """The next caller bypasses the delaying proxy, so its attempt reaches the server before the release."""
    lock, holder = make_lock(actors, proxy.url, kind), actors.new()
    assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(lock.release)

    raw(valkey, "CONFIG", "RESETSTAT")
    following = make_lock(actors, valkey.url, kind, confirm_release=True)
    attempt = actors.new().start(lambda: following.acquire(blocking=False))
    eventually(
        lambda: any(
            f"cmdstat_{name}" in raw(valkey, "INFO", "commandstats") for name in ("set", "eval", "evalsha")
        )
    )
    proxy.clear_faults()
    assert attempt.result(20)


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("kind", ["Lock", "RedLock", "ReentrantLock", "Semaphore"])
def test_loss_revealed_only_by_the_release_reply_is_reported(actors, valkey, kind, caplog, monkeypatch):
    """The "lost" event follows "released", even if the reply is processed before `release` returns."""

    def process_reply_first(state, start=unconfirmed._start_thread):
        if actors.api == "threads":  # a task's reply is read only after it has returned to the event loop
            eventually(lambda: not state.pending[0].is_unanswered)
            unconfirmed._poll_replies(state)
        start(state)

    losses, events = [], []
    lock = make_lock(actors, valkey.url, kind, on_lost=lambda lease, reason: losses.append(reason))
    holder = actors.new()
    stop = redbolt.observe(lambda event: events.append(event.what))
    try:
        assert holder.do(lock.acquire)
        raw(valkey, "FLUSHALL")
        with monkeypatch.context() as patch:
            stopped_ns = unconfirmed.now_ns()
            patch.setattr(unconfirmed, "now_ns", lambda: stopped_ns)
            patch.setattr(unconfirmed, "_start_thread", process_reply_first)
            holder.do(lock.release)
        eventually(lambda: losses, 15)
    finally:
        stop()
    assert losses == ["its token is gone from the servers"]
    assert events == ["acquired", "released", "lost"]
    assert caplog.messages == [
        "LockLost: lock 'name' was lost before it was released: its token is gone from the servers"
    ]


def test_unconfirmed_release_raises_for_an_already_known_loss(actors, valkey):
    lock, holder = make_lock(actors, valkey.url), actors.new()
    assert holder.do(lock.acquire)
    raw(valkey, "SET", "name", "another holder")
    holder.do(lambda: lock.lease._shorten(1))
    with pytest.raises(redbolt.LockLost):
        holder.do(lock.release)
    assert raw(valkey, "GET", "name") == b"another holder"


@pytest.mark.parametrize("lost", ["up", "down"])
def test_failed_unconfirmed_release_is_retried_and_reports_no_loss(actors, valkey, proxy, lost, caplog):
    lock, holder = make_lock(actors, proxy.url, node_timeout=1), actors.new()
    assert holder.do(lock.acquire)
    proxy.blackhole(lost)
    holder.do(lock.release)
    eventually(lambda: proxy.has_lost_bytes)
    proxy.reset_connections()
    proxy.clear_faults()

    eventually(lambda: not raw(valkey, "EXISTS", "name"), 15)
    wait_for_pending_releases()
    assert not [message for message in caplog.messages if "was lost" in message]


def test_release_blocks_when_max_pending_releases_are_unanswered(actors, valkey, proxy, monkeypatch):
    wait_for_pending_releases()
    monkeypatch.setattr(unconfirmed, "MAX_PENDING", 2)
    holder, locks = actors.new(), [make_lock(actors, proxy.url, prefix=f"{number}:") for number in range(3)]
    for lock in locks:
        assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(locks[0].release)
    holder.do(locks[1].release)

    last = holder.start(locks[2].release)
    assert not wait([last], 0.1).done
    proxy.clear_faults()
    last.result(20)
    assert not raw(valkey, "EXISTS", "2:name")


def test_a_waiter_of_the_process_gets_the_lock_by_a_hand_off(actors, valkey):
    lock, holder = make_lock(actors, valkey.url), actors.new()
    assert holder.do(lock.acquire)
    lease = holder.do(lambda: lock.lease)
    waiter = actors.new().start(lock.acquire)
    eventually(lambda: lock._wait_queue.waiters)
    holder.do(lock.release)
    assert waiter.result(20)
    assert lease.state.name in ("HANDED_OFF", "RELEASED")
    assert raw(valkey, "GET", "name") != lease.token


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("api", ["threads", "tasks"])
def test_a_release_is_sent_before_the_process_exits(valkey, engine_kind, api):
    with program("unconfirmed_release", api, url=valkey.url, engine=engine_kind) as process:
        finish(process)
    eventually(lambda: raw(valkey, "KEYS", "*") == [])


@pytest.mark.slow
@pytest.mark.gate
def test_a_release_is_sent_before_a_child_of_multiprocessing_exits(valkey, engine_kind):
    with program("unconfirmed_release", "children", url=valkey.url, engine=engine_kind) as process:
        finish(process)
    eventually(lambda: raw(valkey, "KEYS", "*") == [])


def test_a_release_is_written_without_the_watchdog(valkey, monkeypatch):
    """A process may be frozen right after the block, before any other thread runs."""
    with redbolt.Lock(valkey.url, "name", 600, engine="pure", confirm_release=False):
        monkeypatch.setattr(Maintenance, "do_work", lambda self: None)
    eventually(lambda: not raw(valkey, "EXISTS", "name"))
    monkeypatch.undo()
    wait_for_pending_releases()


@pytest.mark.slow
def test_an_interrupt_while_a_release_is_written_leaves_the_connections_usable(valkey):
    lock = redbolt.Lock(valkey.url, "name", 600, engine="pure", confirm_release=False, node_timeout=10)
    for _ in range(2):  # the first run also fills caches and loads scripts
        assert lock.acquire()
        with Interrupt() as dry_run:
            lock.release()

    points = [point for point in dry_run.seen if "/_redis/pure/" in point[0].co_filename]
    assert any(point[0].co_name == "_send_undos" for point in points)
    for point in points:
        assert lock.acquire(blocking_timeout=20), point
        assert raw(valkey, "GET", "name") == lock.lease.value
        if run_with_interrupt(point, lock.release):
            with suppress(redbolt.LockNotOwned):
                lock.release()  # an interrupted release can be retried
        eventually(
            lambda: not raw(valkey, "EXISTS", "name"), what=f"the lock is free after an interrupt at {point}"
        )


def test_confirm_release_survives_pickling_and_applies_to_decorators(valkey, proxy):
    lock = pickle.loads(pickle.dumps(redbolt.Lock(valkey.url, "name", confirm_release=False)))
    assert not lock._lock_profile.options.confirm_release

    redbolt.locked(proxy.url, "name", confirm_release=False)(lambda: proxy.hold("up"))()
    assert raw(valkey, "EXISTS", "name")
    proxy.clear_faults()
    eventually(lambda: not raw(valkey, "EXISTS", "name"))


def test_jobs_transactions_and_stocks_work_with_confirm_release_false(valkey):
    servers = redbolt.connect(valkey.url, confirm_release=False)
    job = servers.once("job", every="1h")(lambda: "ran")
    assert [job(), job()] == ["ran", None]
    with servers.lock("order").transaction("count") as transaction:
        transaction["count"] = 1
    assert raw(valkey, "MGET", "order", "count") == [None, b"1"]
    assert servers.stock().add({"chair": 1}) == {"chair": 1}


@pytest.mark.parametrize("url", ["postgresql://127.0.0.1:1/shop", "zookeeper://127.0.0.1:1"])
def test_sql_and_zk_backends_reject_confirm_release(url):
    with pytest.raises(TypeError, match="confirm_release"):
        redbolt.connect(url, confirm_release=False).lock("name")
