"""``confirm_release=False``: a release that is sent, and whose reply nobody waits for."""

import pickle
from concurrent.futures import wait
from contextlib import suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt._operations import unconfirmed
from redbolt._pure.maintenance import Maintenance
from tests.lock.test_interrupts import Interrupt, run_with_interrupt
from tests.support.actors import actors_on_valkey
from tests.support.clients import eventually, raw
from tests.support.programs import finish, program
from tests.support.proxy import FaultProxy

actors = actors_on_valkey

KINDS = {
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
    with FaultProxy(valkey) as made:
        yield made


def new(actors, url, kind="Lock", **options):
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    options = {"confirm_release": False, "engine": actors.engine_kind, "node_timeout": 10, **options}
    return KINDS[kind](api, url, **options)


def settled():
    eventually(lambda: not unconfirmed._state.pending and not unconfirmed._state.reader.is_running, 15)


def is_free(valkey, kind):
    rival = KINDS["write" if kind == "read" else kind](redbolt, valkey.url)
    return not rival.locked()


@pytest.mark.every_case
@pytest.mark.parametrize("kind", KINDS)
def test_the_caller_goes_on_while_the_release_is_on_its_way(actors, valkey, proxy, kind, caplog):
    lock, holder = new(actors, proxy.url, kind), actors.new()
    assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(lock.release)
    assert not holder.do(lambda: lock.held)
    assert raw(valkey, "KEYS", "*name*")

    proxy.heal()
    eventually(lambda: is_free(valkey, kind))
    settled()
    assert caplog.messages == []


@pytest.mark.parametrize("kind", ["Lock", "ReentrantLock"])
def test_a_process_never_meets_its_own_released_token(actors, valkey, proxy, kind):
    """The next caller has a shorter way to the server, so its attempt comes first."""
    lock, holder = new(actors, proxy.url, kind), actors.new()
    assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(lock.release)

    raw(valkey, "CONFIG", "RESETSTAT")
    following = new(actors, valkey.url, kind, confirm_release=True)
    attempt = actors.new().start(lambda: following.acquire(blocking=False))
    eventually(
        lambda: any(
            f"cmdstat_{name}" in raw(valkey, "INFO", "commandstats") for name in ("set", "eval", "evalsha")
        )
    )
    proxy.heal()
    assert attempt.result(20)


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("kind", ["Lock", "RedLock", "ReentrantLock", "Semaphore"])
def test_a_loss_that_only_the_reply_shows_is_reported(actors, valkey, kind, caplog, monkeypatch):
    """The "lost" event follows "released", even if the reply is processed before `release` returns."""

    def process_reply_first(state, start=unconfirmed._start_thread):
        if actors.api == "threads":  # a task's reply is read only after it has returned to the event loop
            eventually(lambda: not state.pending[0].is_unanswered)
            unconfirmed._poll_replies(state)
        start(state)

    losses, events = [], []
    lock = new(actors, valkey.url, kind, on_lost=lambda lease, reason: losses.append(reason))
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


def test_a_loss_that_is_known_still_raises(actors, valkey):
    lock, holder = new(actors, valkey.url), actors.new()
    assert holder.do(lock.acquire)
    raw(valkey, "SET", "name", "another holder")
    holder.do(lambda: lock.lease.shorten(1))
    with pytest.raises(redbolt.LockLost):
        holder.do(lock.release)
    assert raw(valkey, "GET", "name") == b"another holder"


@pytest.mark.parametrize("lost", ["up", "down"])
def test_a_release_that_fails_is_repeated_and_is_no_loss(actors, valkey, proxy, lost, caplog):
    lock, holder = new(actors, proxy.url, node_timeout=1), actors.new()
    assert holder.do(lock.acquire)
    proxy.swallow(lost)
    holder.do(lock.release)
    eventually(lambda: proxy.has_lost_bytes)
    proxy.reset_connections()
    proxy.heal()

    eventually(lambda: not raw(valkey, "EXISTS", "name"), 15)
    settled()
    assert not [message for message in caplog.messages if "was lost" in message]


def test_at_the_bound_the_caller_waits(actors, valkey, proxy, monkeypatch):
    settled()
    monkeypatch.setattr(unconfirmed, "MAX_PENDING", 2)
    holder, locks = actors.new(), [new(actors, proxy.url, prefix=f"{number}:") for number in range(3)]
    for lock in locks:
        assert holder.do(lock.acquire)
    proxy.hold("up")
    holder.do(locks[0].release)
    holder.do(locks[1].release)

    last = holder.start(locks[2].release)
    assert not wait([last], 0.1).done
    proxy.heal()
    last.result(20)
    assert not raw(valkey, "EXISTS", "2:name")


def test_a_waiter_of_the_process_gets_the_lock_by_a_hand_off(actors, valkey):
    lock, holder = new(actors, valkey.url), actors.new()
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
    with program("unconfirmed", api, url=valkey.url, engine=engine_kind) as process:
        finish(process)
    eventually(lambda: raw(valkey, "KEYS", "*") == [])


@pytest.mark.slow
@pytest.mark.gate
def test_a_release_is_sent_before_a_child_of_multiprocessing_exits(valkey, engine_kind):
    with program("unconfirmed", "children", url=valkey.url, engine=engine_kind) as process:
        finish(process)
    eventually(lambda: raw(valkey, "KEYS", "*") == [])


def test_a_release_is_written_without_the_watchdog(valkey, monkeypatch):
    """A process may be frozen right after the block, before any other thread runs."""
    with redbolt.Lock(valkey.url, "name", 600, engine="pure", confirm_release=False):
        monkeypatch.setattr(Maintenance, "do_work", lambda self: None)
    eventually(lambda: not raw(valkey, "EXISTS", "name"))
    monkeypatch.undo()
    settled()


@pytest.mark.slow
def test_an_interrupt_while_a_release_is_written_leaves_the_connections_usable(valkey):
    lock = redbolt.Lock(valkey.url, "name", 600, engine="pure", confirm_release=False, node_timeout=10)
    for _ in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        assert lock.acquire()
        with Interrupt() as nowhere:
            lock.release()

    places = [place for place in nowhere.seen if "/_pure/" in place[0].co_filename]
    assert any(place[0].co_name == "_send_undos" for place in places)
    for place in places:
        assert lock.acquire(blocking_timeout=20), place
        assert raw(valkey, "GET", "name") == lock.lease.value
        if run_with_interrupt(place, lock.release):
            with suppress(redbolt.LockNotOwned):
                lock.release()  # an interrupted release can be repeated
        eventually(lambda: not raw(valkey, "EXISTS", "name"), what=f"it is free after {place}")


def test_the_option_survives_a_pickle_and_reaches_a_decorator(valkey, proxy):
    lock = pickle.loads(pickle.dumps(redbolt.Lock(valkey.url, "name", confirm_release=False)))
    assert not lock._lock_profile.options.confirm_release

    redbolt.locked(proxy.url, "name", confirm_release=False)(lambda: proxy.hold("up"))()
    assert raw(valkey, "EXISTS", "name")
    proxy.heal()
    eventually(lambda: not raw(valkey, "EXISTS", "name"))


def test_calls_that_need_their_reply_work_on_such_a_connection(valkey):
    servers = redbolt.connect(valkey.url, confirm_release=False)
    job = servers.once("job", every="1h")(lambda: "ran")
    assert [job(), job()] == ["ran", None]
    with servers.lock("order").transaction("count") as transaction:
        transaction["count"] = 1
    assert raw(valkey, "MGET", "order", "count") == [None, b"1"]
    assert servers.stock().add({"chair": 1}) == {"chair": 1}


@pytest.mark.parametrize("url", ["postgresql://127.0.0.1:1/shop", "zookeeper://127.0.0.1:1"])
def test_other_backends_refuse_the_option(url):
    with pytest.raises(TypeError, match="confirm_release"):
        redbolt.connect(url, confirm_release=False).lock("name")
