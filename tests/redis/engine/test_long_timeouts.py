"""Recovery from a lost connection begins when a request times out, however long its timeout is."""

import pytest

import redbolt
from redbolt._base.clock import NEVER
from redbolt._redis.protocol.commands import RELEASE
from redbolt._redis.pure.pool import Pool
from redbolt._redis.pure.watchdog import WATCHDOG
from tests.support.actors import each_api
from tests.support.clients import SLACK, eventually, raw
from tests.support.middlebox import Middlebox
from tests.support.requests import KEY, TOKEN, InBackground, attempt, send_request

TIMEOUT = 20  # seconds; longer than `eventually` waits


class LossyLink(Middlebox):
    """Drops the next request when ``drops_next`` is set."""

    drops_next = False

    def _forward(self, end):
        if self.drops_next and end.getsockname()[1] == self.port:
            self._forgotten[end] = False
            self.drops_next = False
        super()._forward(end)


@pytest.fixture
def link(valkey):
    with LossyLink(valkey) as made:
        yield made


@pytest.fixture
def time_out(link, clock):
    """Return a function that makes a call, drops its request, and advances the clock to its deadline."""

    def time_out(call):
        link.drops_next = True
        running = InBackground(call)
        eventually(lambda: not link.drops_next, what="the request is dropped")
        clock(TIMEOUT)
        return running.result()

    return time_out


def test_a_timed_out_release_is_retried_if_the_watchdog_runs_before_the_caller_returns(
    engine_of, link, valkey, time_out, monkeypatch
):
    engine = engine_of(link.url)
    attempt(engine)
    assert raw(valkey, "PERSIST", KEY)
    check_in = Pool.check_in

    def put_back_late(pool, *arguments):
        monkeypatch.setattr(Pool, "check_in", check_in)
        send_request(engine, RELEASE, b"another token")  # a reply stops the watchdog from probing the node
        eventually(lambda: pool.maintenance.due_ns == NEVER and WATCHDOG.wake_ns, what="the watchdog sleeps")
        check_in(pool, *arguments)

    monkeypatch.setattr(Pool, "check_in", put_back_late)
    time_out(lambda: send_request(engine, RELEASE, TOKEN, limit=TIMEOUT / SLACK))

    eventually(lambda: not raw(valkey, "EXISTS", KEY), what="the lock is free")


@each_api
def test_an_idle_process_reconnects_after_a_long_timeout(actors, link, time_out):
    lock = actors.lock_on(link.url, timeout=600, node_timeout=TIMEOUT)
    assert not lock.locked()

    with pytest.raises(redbolt.NodesUnavailable):
        time_out(lock.locked)

    eventually(lambda: len(link.accepted) > 1, what="the watchdog reconnects")


@each_api
def test_a_lock_is_free_within_3_seconds_after_its_release_times_out(actors, link, valkey, time_out, clock):
    lock = actors.lock_on(link.url, timeout=600, node_timeout=TIMEOUT, thread_local=False)
    assert lock.acquire()

    with pytest.raises(redbolt.ReleaseUnconfirmed):
        time_out(lock.release)
    eventually(lambda: len(link.accepted) > 1, what="the watchdog reconnects")
    clock(3)

    eventually(lambda: not raw(valkey, "EXISTS", "name"), what="the lock is free")
