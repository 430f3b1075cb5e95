"""All open connections are lost without a reset, as when a firewall forgets them. New ones work."""

import asyncio
import threading
import time
from importlib import import_module

import pytest

from tests.compat.proxies import ForgetfulProxy
from tests.support.clients import SLACK, eventually, raw
from tests.support.timing_checks import timing_check

pytestmark = pytest.mark.slow

NAME = "report"
TIMEOUT = 1.0 * SLACK


@pytest.fixture(params=["redis", "valkey"])
def library(request):
    return request.param


@pytest.fixture
def errors(library):
    return import_module(f"{library}.exceptions")


@pytest.fixture
def proxy(valkey):
    with ForgetfulProxy(valkey) as proxy:
        yield proxy


@pytest.fixture
def connect(side, library, errors, proxy):
    """Makes a client for which both the library and redbolt have a connection."""

    def connect(retries, socket_timeout=TIMEOUT, **options):
        retry = side.retry(import_module(f"{library}.backoff").NoBackoff(), retries)
        repeated = [errors.TimeoutError] if retries else []
        client = side.connect(
            proxy, retry=retry, retry_on_error=repeated, socket_timeout=socket_timeout, **options
        )
        side.do(client.ping())
        with side.ours(client, NAME, timeout=60):
            pass
        return client

    return connect


def before_attempts(lock, action):
    """Call ``action`` with the number of each attempt, from 1."""
    do_acquire = lock.inner.do_acquire
    tokens = []

    def attempt(token):
        tokens.append(token)
        action(len(tokens))
        return do_acquire(token)

    lock.do_acquire = attempt


@pytest.mark.timing
@pytest.mark.parametrize("token", [None, "task-17"])
@pytest.mark.parametrize("given_to", ["lock", "call"])
def test_a_waiter_keeps_its_deadline(side, valkey, proxy, connect, token, given_to):
    limit = {"blocking_timeout": 4 * TIMEOUT}
    lock = side.ours(
        connect(retries=3), NAME, timeout=60, sleep=TIMEOUT, **limit if given_to == "lock" else {}
    )
    raw(valkey, "SET", NAME, "rival")
    before_attempts(lock, lambda count: count == 3 and proxy.forget())

    began = time.monotonic()
    assert lock.acquire(token=token, **limit if given_to == "call" else {}) is False
    with timing_check():
        assert 3 * TIMEOUT <= time.monotonic() - began < 5 * TIMEOUT


@pytest.mark.gate
def test_a_wait_does_not_begin_again(side, valkey, proxy, connect):
    """The lost attempt uses up the time, so only its retry may follow."""
    lock = side.ours(connect(retries=3), NAME, timeout=60, sleep=0.01, blocking_timeout=TIMEOUT)
    raw(valkey, "SET", NAME, "rival")
    attempts = []
    before_attempts(lock, attempts.append)
    proxy.forget()

    assert lock.acquire() is False
    assert len(attempts) <= 2


@pytest.mark.timing
def test_a_waiter_gets_a_free_lock_after_a_second_loss(side, valkey, proxy, connect):
    lock = side.ours(connect(retries=3), NAME, timeout=60, sleep=TIMEOUT, blocking_timeout=12 * TIMEOUT)
    raw(valkey, "SET", NAME, "rival")

    def disturb(count):
        if count in (1, 4):
            proxy.forget()
        elif count == 5:
            raw(valkey, "DEL", NAME)

    before_attempts(lock, disturb)
    assert lock.acquire() is True
    assert raw(valkey, "GET", NAME) == lock.local.token


@pytest.mark.gate
@pytest.mark.parametrize("waiting", [{"blocking": False}, {"blocking_timeout": 3 * TIMEOUT}], ids=str)
def test_a_free_lock_is_not_reported_as_taken(side, valkey, proxy, connect, errors, waiting):
    lock = side.ours(connect(retries=3), NAME, timeout=60, **waiting)
    proxy.forget()

    for _ in range(2):
        with pytest.raises(errors.TimeoutError, match="another token"):
            lock.acquire(token="task-17")
    with pytest.raises(errors.TimeoutError, match="another token"):
        lock.do_acquire(b"task-17")
    assert not raw(valkey, "EXISTS", NAME)
    assert lock.acquire(token="task-18") is True


@pytest.mark.parametrize("rival", [("SET", NAME, "rival"), ("HSET", NAME, "rival", 1)], ids=["text", "hash"])
def test_a_taken_lock_is_reported_as_taken(side, valkey, proxy, connect, rival):
    lock = side.ours(connect(retries=3), NAME, timeout=60, blocking=False)
    raw(valkey, *rival)
    proxy.forget()

    assert lock.acquire(token="task-17") is False
    assert raw(valkey, "EXISTS", NAME)


def test_a_waiter_gets_the_lock_with_its_own_token_when_the_lost_connection_ends(
    side, valkey, proxy, connect
):
    lock = side.ours(connect(retries=3), NAME, timeout=60)
    before_attempts(lock, lambda count: count == 3 and proxy.clear_faults())
    proxy.forget()

    assert lock.acquire(token="task-17") is True
    assert raw(valkey, "GET", NAME) == b"task-17"


@pytest.mark.timing
def test_calls_succeed_a_second_after_the_first_timeout(side, proxy, connect, errors):
    lock = side.ours(connect(retries=0, socket_timeout=3 * TIMEOUT), NAME, timeout=60, blocking=False)
    proxy.forget()
    with pytest.raises(errors.TimeoutError):
        lock.acquire()

    side.do(asyncio.sleep(1))
    with timing_check(), lock:
        pass


@pytest.mark.parametrize("way", ["install"])
@pytest.mark.parametrize("api", ["threads"])
def test_a_failed_release_of_the_client_is_carried_out(side, valkey, proxy, connect, errors):
    """Beside a pool with a limit, the client sends while another thread uses redbolt's connection."""
    client = connect(retries=0, max_connections=4)
    lock = side.ours(client, NAME, timeout=60)
    assert lock.acquire()
    other = side.ours(client, "other", timeout=60)
    proxy.forget()

    def ask():
        with pytest.raises(errors.TimeoutError):
            other.locked()

    thread = threading.Thread(target=ask)
    thread.start()
    eventually(lambda: proxy.has_lost_bytes)
    with pytest.raises(errors.TimeoutError):
        lock.release()
    thread.join()
    eventually(lambda: not raw(valkey, "EXISTS", NAME), 10 * SLACK)
