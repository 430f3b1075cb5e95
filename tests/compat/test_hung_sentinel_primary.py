"""Calls of a Sentinel client's lock while another call is in flight at a hung primary."""

from uuid import uuid4

import pytest
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError, LockNotOwnedError, TimeoutError

import redbolt
from tests.support.clients import eventually, raw
from tests.support.crowds import LONG, TIMEOUT, keeps_waiting
from tests.support.proxy import FaultProxy
from tests.support.scripted_sentinels import ScriptedSentinel

SOCKET_TIMEOUT = 100  # only the moved clock reaches it


@pytest.fixture
def old(valkeys):
    return valkeys[0]


@pytest.fixture
def new(valkeys):
    return valkeys[1]


@pytest.fixture
def proxy(old):
    with FaultProxy(old) as created:
        yield created


@pytest.fixture
def sentinel(proxy):
    with ScriptedSentinel(uuid4().hex, proxy) as created:
        yield created
        redbolt.close()


@pytest.fixture
def connect(sentinel, harness, callers, proxy):
    """Creates a client of the sentinel's primary, without retries."""

    def connect(socket_timeout=SOCKET_TIMEOUT):
        options = {"protocol": 2, "retry": harness.retry(NoBackoff(), 0)}
        patient = {**options, "socket_timeout": SOCKET_TIMEOUT}
        sentinels = harness.module.Sentinel([(sentinel.host, sentinel.port)], sentinel_kwargs=patient)
        harness.close_later(sentinels.sentinels[0])
        client = sentinels.master_for(sentinel.service, socket_timeout=socket_timeout, **options)
        return harness.close_later(client)

    yield connect
    proxy.clear_faults()


@pytest.fixture
def lock(connect, callers, sentinel, old, new):
    """A held lock that the replica has too."""
    lock = callers.lock(connect())
    assert callers.do(lock.acquire)
    callers.do(lock.reacquire)  # loads the script
    raw(new, "SET", "name", raw(old, "GET", "name"), "EX", LONG)
    eventually(sentinel.subscriptions)
    return lock


def hang_during(call, callers, proxy):
    """Begin a call, let the primary hang before it replies, and return the call's future."""
    proxy.hold("down")
    replies = proxy.replies
    future = callers.start(call)
    eventually(lambda: proxy.replies > replies, what="the call has reached the primary")
    proxy.hold()
    return future


def fail_over(sentinel, primary):
    sentinel.fail_over(primary)
    sentinel.wait_until_heard()


def test_release_overtakes_an_extension_at_the_former_primary(lock, callers, proxy, sentinel, new):
    extending = hang_during(lock.reacquire, callers, proxy)
    fail_over(sentinel, new)

    callers.do(lock.release)

    assert not raw(new, "EXISTS", "name")
    assert not extending.done()


@pytest.mark.parametrize("api", ["threads"])  # a task's release is already on the loop's connection
def test_release_overtakes_an_extension_after_a_later_failover(lock, callers, proxy, sentinel, new):
    hang_during(lock.reacquire, callers, proxy)
    releasing = callers.start(lock.release)
    assert keeps_waiting(releasing)

    fail_over(sentinel, new)

    releasing.result(TIMEOUT)
    assert not raw(new, "EXISTS", "name")


def test_release_at_a_slow_primary_does_not_wait_for_a_sentinel(lock, callers, proxy, sentinel, old, clock):
    hang_during(lock.reacquire, callers, proxy)
    sentinel.may_reply.clear()
    try:
        releasing = callers.start(lock.release)
        assert keeps_waiting(releasing)
        clock(2)
        assert keeps_waiting(releasing)
        proxy.clear_faults()

        releasing.result(TIMEOUT)
    finally:
        sentinel.may_reply.set()
    assert not raw(old, "EXISTS", "name")


def test_release_that_overtakes_an_extension_reports_a_lost_lock(lock, callers, proxy, sentinel, new, clock):
    hang_during(lock.reacquire, callers, proxy)
    fail_over(sentinel, new)
    raw(new, "SET", "name", "another holder")

    releasing = callers.start(lock.release)
    eventually(lambda: clock(0.5) or releasing.done())

    assert isinstance(releasing.exception(), LockNotOwnedError)
    assert raw(new, "GET", "name") == b"another holder"


def test_release_without_sentinels_succeeds_when_the_primary_resumes(lock, callers, proxy, sentinel, old):
    hang_during(lock.reacquire, callers, proxy)
    sentinel.close()

    releasing = callers.start(lock.release)
    assert keeps_waiting(releasing)
    proxy.clear_faults()

    releasing.result(TIMEOUT)
    assert not raw(old, "EXISTS", "name")


def test_release_without_sentinels_ends_and_takes_effect_later(lock, callers, proxy, sentinel, old, clock):
    hang_during(lock.reacquire, callers, proxy)
    sentinel.close()

    releasing = callers.start(lock.release)
    eventually(lambda: clock(SOCKET_TIMEOUT / 4) or releasing.done())

    assert isinstance(releasing.exception(), ConnectionError | TimeoutError)
    assert raw(old, "EXISTS", "name")
    proxy.clear_faults()
    eventually(lambda: clock(1) or not raw(old, "EXISTS", "name"))


def test_release_without_sentinels_reports_a_lost_lock(lock, callers, proxy, sentinel, old):
    hang_during(lock.reacquire, callers, proxy)
    sentinel.close()
    raw(old, "SET", "name", "another holder")

    releasing = callers.start(lock.release)
    assert keeps_waiting(releasing)
    proxy.clear_faults()

    assert isinstance(releasing.exception(TIMEOUT), LockNotOwnedError | ConnectionError)
    assert raw(old, "GET", "name") == b"another holder"


def test_new_calls_go_on_after_a_failover_without_a_socket_timeout(connect, callers, proxy, sentinel, new):
    client = connect(socket_timeout=None)
    earlier = callers.lock(client, "earlier")
    assert callers.do(earlier.acquire)
    eventually(sentinel.subscriptions)
    in_flight = hang_during(callers.lock(client, "in flight").acquire, callers, proxy)
    fail_over(sentinel, new)

    lock = callers.lock(client)
    assert callers.do(lock.acquire, blocking=False)
    assert raw(new, "GET", "name") == lock.local.token
    callers.do(lock.release)

    assert not raw(new, "EXISTS", "name")
    assert not in_flight.done()
