"""``owned()`` records a loss only if a quorum is impossible and the holder has not begun a release."""

from functools import partial

import pytest

import redbolt
from redbolt import LockLost, NodesUnavailable
from redbolt._locks.holders.callers import calling_thread
from redbolt._locks.redis.operations.queries import check_owned
from redbolt._redis.engine.drivers import run
from tests.support.actors import each_api
from tests.support.all_nodes import run_on_all, wait_for_writes
from tests.support.clients import SLACK, eventually, raw

NAME = "name"
TIMEOUT = 10 * SLACK


def owned_with_pauses(lock, before_request=lambda: None, after_reply=lambda: None, requests=1):
    """Run ``owned()``, and call the two functions before its first request and after its last reply."""
    engine = lock._lock_engine

    def paused():
        operation = check_owned(lock, engine, calling_thread())
        request = next(operation)
        before_request()
        yield request
        for _ in range(requests - 1):
            yield next(operation)
        after_reply()
        return (yield from operation)

    return run(paused(), engine)


def lock_on(urls, engine_kind, **options):
    options = {"engine": engine_kind, "node_timeout": TIMEOUT, "thread_local": False, **options}
    return (
        redbolt.Lock(urls[0], NAME, **options) if len(urls) == 1 else redbolt.RedLock(urls, NAME, **options)
    )


def delete_key(valkeys, count):
    wait_for_writes(valkeys)
    for server in list(valkeys)[:count]:
        raw(server, "DEL", NAME)


def test_refused_owned_logs_the_loss_once(make, valkey, caplog):
    with pytest.raises(LockLost), make(valkey.url) as lock:
        raw(valkey, "DEL", NAME)
        assert not lock.owned()
        assert caplog.messages == ["LockLost: lock 'name' is lost: its token is gone from the servers"]
    assert len(caplog.messages) == 1


@pytest.mark.parametrize(
    ("lock_type", "read", "stale_reply"),
    [("Lock", "GETRANGE", b"$0\r\n\r\n"), ("ReentrantLock", "HEXISTS", b":0\r\n")],
)
@each_api
def test_refusal_by_a_lagging_replica_leaves_the_lease_as_it_was(
    actors, valkey, proxy, caplog, lock_type, read, stale_reply
):
    with actors.lock_on(proxy.url, NAME, 900, lock_type) as lock:
        raw(valkey, "PEXPIRE", NAME, 500_000)
        proxy.fake_reply(read, stale_reply)
        assert lock.owned()
        assert lock.held
        assert 0 < raw(valkey, "PTTL", NAME) <= 500_000
    assert not raw(valkey, "EXISTS", NAME)
    assert not caplog.messages


def test_refusal_that_cannot_be_confirmed_is_false_but_no_loss(make, valkey, caplog):
    lock = make(valkey.url)
    lock.acquire()
    raw(valkey, "DEL", NAME)
    raw(valkey, "ACL", "SETUSER", "default", "-@scripting")
    try:
        assert lock.owned() is False
    finally:
        raw(valkey, "ACL", "SETUSER", "default", "+@all")
    assert lock.held
    with pytest.raises(LockLost):
        lock.release()


def test_refused_owned_wakes_a_waiter_for_the_loss(valkey, engine_kind, background):
    lock = lock_on([valkey.url], engine_kind, timeout=900)
    lock.acquire()
    lease = lock.lease
    waiter = background.submit(lock.lost.wait, 3 * TIMEOUT)
    eventually(lambda: lease._awaited)
    raw(valkey, "DEL", NAME)
    assert not lock.owned()
    assert waiter.result(TIMEOUT)


def test_redlock_stays_held_without_a_minority_of_its_keys(make, valkeys):
    with make([server.url for server in valkeys]) as lock:
        delete_key(valkeys, 2)
        assert lock.owned()
        assert lock.held
        assert run_on_all(valkeys, "EXISTS", NAME) == [0, 0, 1, 1, 1]


def test_refused_owned_deletes_the_remaining_keys_of_a_redlock(make, valkeys):
    lock = make([server.url for server in valkeys], timeout=900)
    lock.acquire()
    delete_key(valkeys, 3)
    assert not lock.owned()
    eventually(lambda: not any(run_on_all(valkeys, "EXISTS", NAME)))


def test_refused_owned_deletes_the_keys_of_a_lock_that_lists_its_servers_in_another_order(
    valkeys, engine_kind
):
    urls = [server.url for server in valkeys]
    outer, inner = (
        redbolt.ReentrantRedLock(each, NAME, 900, engine=engine_kind) for each in (urls, urls[::-1])
    )
    outer.acquire()
    delete_key(valkeys, 3)
    assert not inner.owned()
    assert not outer.held
    eventually(lambda: not any(run_on_all(valkeys, "EXISTS", NAME)))


def test_refused_owned_keeps_the_key_of_a_new_holder_with_the_same_token(valkey, engine_kind):
    old, new = (lock_on([valkey.url], engine_kind) for _ in range(2))
    old.acquire(token="worker-1")
    raw(valkey, "DEL", NAME)
    take_over = partial(new.acquire, blocking=False, token="worker-1")
    assert not owned_with_pauses(old, after_reply=take_over, requests=2)
    assert old.lost
    assert new.reacquire()  # a write, which follows any delete of the token
    new.release()


@pytest.mark.parametrize("confirm_release", [True, False])
def test_owned_that_a_release_overtakes_reports_no_loss(urls, valkeys, engine_kind, confirm_release, caplog):
    lock = lock_on(urls, engine_kind, confirm_release=confirm_release)
    lock.acquire()
    lost = lock.lost

    def release():
        lock.release()
        eventually(lambda: not any(run_on_all(valkeys, "EXISTS", NAME)))

    assert not owned_with_pauses(lock, release)
    assert not lost
    assert not caplog.messages


def test_owned_reports_no_loss_while_a_release_awaits_its_reply(
    valkey, proxy, engine_kind, background, caplog
):
    lock = lock_on([proxy.url], engine_kind)
    with lock:  # loads the scripts, so that the next release takes one request
        pass
    lock.acquire()
    lost = lock.lost
    releases = []

    def begin_release():
        proxy.hold("down")
        releases.append(background.submit(lock.release))
        eventually(lambda: not raw(valkey, "EXISTS", NAME))
        proxy.clear_faults()

    assert not owned_with_pauses(lock, begin_release)
    releases[0].result(TIMEOUT)
    assert not lost
    assert not caplog.messages


def test_owned_that_a_hand_off_overtakes_leaves_the_next_holder_alone(urls, engine_kind, background, caplog):
    lock, successor = (lock_on(urls, engine_kind) for _ in range(2))
    lock.acquire()
    lost = lock.lost
    waiter = background.submit(successor.acquire)
    eventually(lambda: lock.waiting)

    def hand_off():
        lock.release()
        assert waiter.result(TIMEOUT)

    assert not owned_with_pauses(lock, hand_off)
    assert not lost
    assert successor.owned()
    successor.release()
    assert not caplog.messages


def test_owned_that_overlaps_a_change_of_the_hold_count_is_true(valkey, engine_kind):
    with redbolt.ReentrantLock(valkey.url, NAME, engine=engine_kind) as lock:
        assert owned_with_pauses(lock, lock.acquire, lock.release)


def test_error_of_owned_does_not_ask_for_a_release_that_has_succeeded(valkey, proxy, engine_kind):
    lock = lock_on([proxy.url], engine_kind)
    lock.acquire()

    def release_and_disconnect():
        lock.release()
        proxy.refuse()
        proxy.reset_connections()

    with pytest.raises(NodesUnavailable) as caught:
        owned_with_pauses(lock, release_and_disconnect)
    assert "still held" not in str(caught.value)
