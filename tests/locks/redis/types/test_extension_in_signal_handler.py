"""A signal handler uses a lock at each point of an extension at which Python can run a handler."""

import random
import threading
from contextlib import suppress

import pytest
import redis

import redbolt
from redbolt import LockNotOwned, NodesUnavailable
from redbolt.compat import redis_py
from tests.locks.redis.types.test_interrupts import Interrupt
from tests.support.clients import SLACK, eventually, raw

TIMEOUT = 10 * SLACK
# These functions hold a connection's mutex, or store the lease's validity.
ALWAYS_INTERRUPTED = ("send_command", "renew", "note")


class HandlerAt(Interrupt):
    """Calls ``handler`` at one instruction of the library, which then continues."""

    def __init__(self, at, handler):
        super().__init__(at)
        self._handler = handler

    def _step(self, frame, event, argument):
        try:
            super()._step(frame, event, argument)
        except KeyboardInterrupt:
            self._handler()
        return self._step


def call_in_daemon_thread(function, what):
    """Fail instead of hanging if the call deadlocks."""
    errors = []

    def run():
        try:
            function()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(TIMEOUT)
    assert not thread.is_alive(), f"deadlock at {what}"
    if errors:
        raise AssertionError(f"error at {what}") from errors[0]


def check_each_point(request, new_lock, check):
    """Call ``check(lock, point)`` with a new held lock for each of a sample of the points."""

    def held_lock(name):
        lock = new_lock(name)
        assert lock.acquire(blocking=False)
        lock.extend(1)
        return lock

    lock = held_lock("dry run")
    for _ in range(2):  # the first run also fills caches and loads scripts
        with Interrupt() as dry_run:
            lock.extend(100)
    lock.release()
    sample_size = min(400 if request.config.getoption("long") else 20, len(dry_run.seen))
    points = [point for point in dry_run.seen if point[0].co_name in ALWAYS_INTERRUPTED]
    points += random.Random(1).sample(dry_run.seen, sample_size)

    for number, point in enumerate(points):
        redbolt.close()  # spare connections from the previous point would change the path
        lock = held_lock(f"lock {number}")
        call_in_daemon_thread(lambda lock=lock, point=point: check(lock, point), point)


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("timeout", [50, None], ids=["fixed", "renewed"])
def test_handler_that_extends_at_any_point_of_an_extension_returns(request, urls, engine_kind, timeout):
    def new_lock(name):
        lock_class, nodes = (redbolt.Lock, urls[0]) if len(urls) == 1 else (redbolt.RedLock, urls)
        return lock_class(nodes, name, timeout, thread_local=False, engine=engine_kind, node_timeout=TIMEOUT)

    def check(lock, point):
        def handler():
            for _ in range(5):  # the watchdog gets to act on the earlier calls
                with suppress(NodesUnavailable):
                    lock.extend(40, replace_ttl=True)

        with HandlerAt(point, handler):
            assert lock.extend(100)
        eventually(lambda: not lock.lease._engine.pending(lock.lease.value))
        ttls_ms = sorted(raw(url, "PTTL", lock.lease.key) for url in urls)
        assert 0 < lock.lease.left() * 1000 <= ttls_ms[len(urls) // 2]
        assert lock.reacquire()
        lock.release()

    check_each_point(request, new_lock, check)


@pytest.mark.slow
@pytest.mark.gate
def test_handler_that_extends_a_compat_lock_at_any_point_of_an_extension_returns(
    request, valkey, forced_engine
):
    def check(lock, point):
        def handler():
            with suppress(redis.ConnectionError, redis.TimeoutError):
                lock.reacquire()

        with HandlerAt(point, handler):
            assert lock.extend(100)
        lock.release()

    # At some points, the handler waits for the whole timeout. The other calls must meet it on a busy machine.
    with redis.Redis.from_url(valkey.url, socket_timeout=0.3 * SLACK) as client:
        check_each_point(request, lambda name: redis_py.Lock(client, name, 50, thread_local=False), check)


@pytest.mark.heavy
def test_handler_that_extends_and_releases_at_any_point_of_an_extension_frees_the_lock(
    request, valkey, engine_kind
):
    def new_lock(name):
        return redbolt.Lock(valkey.url, name, thread_local=False, engine=engine_kind, node_timeout=TIMEOUT)

    def check(lock, point):
        lease = lock.lease

        def handler():
            with suppress(NodesUnavailable):
                lock.reacquire()
            lock.release()

        with suppress(LockNotOwned), HandlerAt(point, handler):
            lock.extend(100)
        if lock.held:  # this extension did not pass the point
            lock.release()
        assert not raw(valkey, "EXISTS", lease.key)
        assert not lease.lost

    check_each_point(request, new_lock, check)
