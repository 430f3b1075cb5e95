"""Handshakes, calls and renewals that still wait for the old primary when a failover is announced.

The old primary never learns of the failover, so it would grant and renew any lock.
"""

from contextlib import ExitStack
from functools import partial
from itertools import cycle

import pytest

import redbolt
from redbolt._redis.clients.sentinel import SentinelPrimary
from redbolt._redis.engine.contract import PRIMARY_TTL_NS
from tests.support.actors import each_api
from tests.support.clients import SLACK, eventually, raw
from tests.support.owners import TaskOwner, ThreadOwner
from tests.support.proxy import FaultProxy
from tests.support.scripted_sentinels import scripted_service  # noqa: F401

pytestmark = each_api

TIMEOUT = 20 * SLACK


class Primaries:
    """The proxies in front of both servers of a `Service`, and one sentinel that names `old` at first."""

    def __init__(self, service, make, old, new):
        self.old = old
        self.new = new
        self._service = service
        self._make = make
        self._sentinel = service.sentinels[0]
        self._sentinel.name_primary(old, 1)

    def lock(self, name="name", timeout=600, database=0, node_timeout=30, **options):
        url = self._service.url(self._sentinel, database=database)
        return self._make(url, name, timeout, node_timeout=node_timeout, **options)

    def redlock(self, name, timeout, other_servers, **options):
        urls = [self._service.url(self._sentinel), *(server.url for server in other_servers)]
        return self._make(urls, name, timeout, node_timeout=30, **options)

    def fail_over(self):
        """Announce the new primary, and wait until the process has heard of it."""
        eventually(self._sentinel.subscriptions)
        self._sentinel.fail_over(self.new)
        self._sentinel.wait_until_heard()

    def replicate(self, key):
        """Copy a key to the new primary, as a failover without loss does."""
        raw(self._service.new, "SET", key, raw(self._service.old, "GET", key), "EX", 60)


@pytest.fixture
def make(actors):
    return partial(actors.lock_on, thread_local=False)


@pytest.fixture
def primaries(service, make):
    with FaultProxy(service.old) as old, FaultProxy(service.new) as new:
        yield Primaries(service, make, old, new)
        old.clear_faults()
        new.clear_faults()
        redbolt.close()


def hold_next_reply(proxy, start):
    """Call ``start``, and return its result once the server has sent a reply, which the proxy holds back."""
    proxy.hold("down")
    replies = proxy.replies
    started = start()
    eventually(lambda: proxy.replies > replies, 10, "the server has replied")
    return started


# ---- new calls ----


@pytest.mark.every_case
@pytest.mark.parametrize("resumes", [True, False], ids=["resumes", "hangs"])
def test_handshake_with_the_old_primary_serves_no_call_after_the_failover(
    primaries, service, background, resumes
):
    first, later = (primaries.lock(database=1) for _ in range(2))  # SELECT is the handshake
    connecting = hold_next_reply(primaries.old, lambda: background.submit(first.locked))
    primaries.fail_over()
    if resumes:
        primaries.old.clear_faults()
        connecting.result(TIMEOUT)

    assert not background.submit(later.acquire, blocking=False).result(TIMEOUT)

    primaries.old.clear_faults()
    assert connecting.result(TIMEOUT)
    assert not raw(f"{service.old.url}/1", "EXISTS", "name")


@pytest.mark.every_case
def test_timeout_at_the_old_primary_does_not_fail_calls_to_the_new_one(primaries, background, clock):
    lock = primaries.lock()
    assert not lock.locked()
    in_flight = hold_next_reply(primaries.old, lambda: background.submit(lock.locked))
    primaries.fail_over()
    primaries.new.hold("down")  # no probe can clear a wrong mark

    clock(31)
    with pytest.raises(redbolt.NodesUnavailable):
        in_flight.result(TIMEOUT)

    later = background.submit(lock.acquire, blocking=False)
    eventually(lambda: later.done() or primaries.new.replies, 10)
    assert not lock._lock_engine.unavailable()
    primaries.new.clear_faults()
    assert not later.result(TIMEOUT)


@pytest.mark.every_case
def test_call_that_spent_its_timeout_on_both_primaries_does_not_fail_later_calls(
    primaries, background, clock, monkeypatch
):
    # A thread would take the moved clock for a stall, and extend its timeout.
    monkeypatch.setattr(
        "redbolt._redis.pure.connection_set.ConnectionSet.extend_connect_timeouts", lambda *_: None
    )
    first, later = (primaries.lock(database=1) for _ in range(2))
    connecting = hold_next_reply(primaries.old, lambda: background.submit(first.locked))
    primaries.fail_over()
    clock(20)
    hold_next_reply(primaries.new, primaries.old.clear_faults)  # the call connects again

    clock(11)
    with pytest.raises(redbolt.NodesUnavailable):
        connecting.result(TIMEOUT)

    assert not later._lock_engine.unavailable()
    primaries.new.clear_faults()
    assert not later.acquire(blocking=False)


@pytest.mark.every_case
def test_connect_that_is_replaced_does_not_wait_for_its_own_backoff(primaries, background, clock):
    lock = primaries.lock(database=1)
    primaries.old.refuse()
    for _ in range(5):  # each failure lengthens the backoff
        with pytest.raises(redbolt.NodesUnavailable):
            lock.locked()
        clock(1)
    primaries.old.accept()
    connecting = hold_next_reply(primaries.old, lambda: background.submit(lock.locked))
    primaries.fail_over()

    primaries.old.clear_faults()

    assert connecting.result(TIMEOUT)


def test_handshake_that_the_old_primary_resets_does_not_fail_calls_to_the_new_one(primaries, background):
    lock = primaries.lock(database=1)
    in_flight = hold_next_reply(primaries.old, lambda: background.submit(lock.locked))
    primaries.fail_over()

    primaries.old.reset_connections()

    in_flight.exception(TIMEOUT)  # it may fail or reconnect
    assert not lock._lock_engine.unavailable()
    assert not lock.acquire(blocking=False)


def test_slow_handshakes_succeed_while_the_primary_alternates_between_two_addresses(
    actors, valkey, engine_kind, clock, monkeypatch
):
    """Each lookup finds the other address of the same server, as round-robin DNS does."""
    owner_class = ThreadOwner if actors.api == "threads" else TaskOwner  # each with its own connection
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(valkey)) for _ in range(2)]
        addresses = cycle((each.host, each.port) for each in proxies)
        monkeypatch.setattr(SentinelPrimary, "find", lambda _: next(addresses))
        url = f"sentinel://{valkey.host}:{valkey.port}/alternating/1"
        owners = [stack.enter_context(owner_class()) for _ in range(4)]
        stack.callback(redbolt.close)
        for proxy in proxies:
            proxy.hold("down")

        calls = []
        for number, owner in enumerate(owners):
            lock = owner.locks.Lock(url, f"name:{number}", 600, engine=engine_kind, node_timeout=60)
            calls.append(owner.start(lambda lock=lock: lock.acquire(blocking=False)))
            eventually(lambda: sum(each.replies for each in proxies) >= len(calls), 10)
            clock(PRIMARY_TTL_NS / 1e9)
        assert all(each.connections for each in proxies)
        for proxy in proxies:
            proxy.clear_faults()

        assert all(call.result(TIMEOUT).result for call in calls)


# ---- a planned failover, which loses no write ----


def test_single_attempt_keeps_a_grant_that_arrives_after_a_planned_failover(primaries, service, background):
    lock = primaries.lock("order")
    assert not lock.locked()
    attempt = hold_next_reply(primaries.old, lambda: background.submit(lock.acquire, blocking=False))
    primaries.replicate("order")
    primaries.fail_over()

    primaries.old.clear_faults()

    assert attempt.result(TIMEOUT)
    assert lock.owned()
    lock.release()
    assert not raw(service.new, "EXISTS", "order")


def test_resume_keeps_the_lock_if_its_reply_arrives_after_a_planned_failover(
    primaries, actors, service, background
):
    lock = primaries.lock("order")

    async def resume_in_task(block):
        async with block:
            return raw(service.new, "EXISTS", "order")

    def resume():
        """Return whether the new primary has the lock during the block."""
        block = lock.resume("handed")
        if actors.api == "tasks":
            return actors.do(partial(resume_in_task, block))
        with block:
            return raw(service.new, "EXISTS", "order")

    raw(service.old, "SET", "order", "handed", "EX", 600)
    resume()  # loads the script
    eventually(lambda: not raw(service.old, "EXISTS", "order"))
    raw(service.old, "SET", "order", "handed", "EX", 600)
    resuming = hold_next_reply(primaries.old, lambda: background.submit(resume))
    primaries.replicate("order")
    primaries.fail_over()

    primaries.old.clear_faults()

    assert resuming.result(TIMEOUT)
    assert not raw(service.new, "EXISTS", "order")


def test_redlock_keeps_a_restored_token_whose_reply_is_late_at_a_planned_failover(
    primaries, service, valkeys, clock
):
    others = [valkeys[3], valkeys[4]]
    first = primaries.redlock("first", 300, others, renew=True)
    second = primaries.redlock("second", 330, others, renew=True)
    eventually(lambda: first.locked() or primaries.old.replies, what="the slowest server is connected")
    first.acquire()
    second.acquire()
    eventually(lambda: raw(service.old, "EXISTS", "first", "second") == 2)
    for server in others:
        raw(server, "EXPIRE", "second", 60)
    raw(service.old, "DEL", "first")
    primaries.old.drop_reply("SET")
    clock(100)
    eventually(lambda: primaries.old.replies_lost, what="the renewal has restored the token")
    primaries.replicate("first")
    primaries.fail_over()

    clock(10)

    eventually(lambda: raw(others[0], "TTL", "second") > 60, what="the other lease has been renewed")
    eventually(lambda: not first.locked() or primaries.new.replies)  # a pending undo would have gone first
    assert raw(service.new, "EXISTS", "first")


# ---- renewals ----


@pytest.mark.every_case
def test_renewal_does_not_follow_an_unanswered_one_to_the_old_primary(primaries, service, clock):
    first = primaries.lock("first", 300, renew=True)
    second = primaries.lock("second", 330, renew=True)
    first.acquire()
    second.acquire()
    raw(service.old, "EXPIRE", "second", 60)
    hold_next_reply(primaries.old, lambda: clock(100))
    primaries.fail_over()

    clock(10)
    second.lost.wait(0.1)  # the time in which its renewal could follow
    primaries.old.clear_faults()

    assert raw(service.old, "TTL", "second") <= 60
    eventually(lambda: not second.held, 10, "the holder has learned that the new primary lacks its lock")
    assert raw(service.old, "TTL", "second") <= 60


def test_lease_is_renewed_on_the_new_primary_after_a_renewal_times_out_at_the_old_one(
    primaries, service, clock, monkeypatch
):
    monkeypatch.setattr("redbolt._redis.pure.connection._SILENCE_TIMEOUT_NS", 600_000_000_000)
    lock = primaries.lock("order", 300, renew=True)
    lock.acquire()
    primaries.replicate("order")
    hold_next_reply(primaries.old, lambda: clock(100))
    primaries.fail_over()

    clock(31)

    eventually(lambda: clock(0.5) or raw(service.new, "TTL", "order") > 60, 10)
    assert lock.held
    lock.release()


@pytest.mark.slow
@pytest.mark.timing
def test_short_lease_survives_a_renewal_that_the_old_primary_never_answers(primaries, service):
    """The lease would end before a silent connection is normally abandoned."""
    assert not primaries.lock("order").locked()
    lock = primaries.lock("order", 1.4, node_timeout=0.15, renew=True)
    lock.acquire()
    primaries.replicate("order")
    replies = primaries.old.replies
    eventually(lambda: primaries.old.replies > replies, what="the renewals have a connection")
    hold_next_reply(primaries.old, lambda: None)

    primaries.fail_over()

    assert not lock.lost.wait(1.4)
    lock.release()
