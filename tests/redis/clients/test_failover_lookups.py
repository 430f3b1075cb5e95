"""Which answer of the sentinels a lock follows, if some are outdated, late or missing."""

import asyncio
import logging
import socket
import time
from contextlib import suppress
from itertools import chain, repeat

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._redis.clients.node import Node
from redbolt._redis.pure import resolve
from tests.support.clients import eventually, raw
from tests.support.scripted_sentinels import GET_ADDRESS, ScriptedSentinel, scripted_service  # noqa: F401

FAILURES = dict.fromkeys(["MASTERS", GET_ADDRESS], "ERR try again")


@pytest.mark.gate
@pytest.mark.parametrize("fault", ["silent", "failing", "outdated"])
def test_one_good_sentinel_is_enough(service, fault):
    lock = service.lock_on_old()
    *bad, good = sorted(service.sentinels, key=lambda each: not each.subscriptions())
    for sentinel in bad:
        if fault == "silent":
            sentinel.may_reply.clear()
        elif fault == "failing":
            sentinel.errors = FAILURES

    good.fail_over(service.new)

    eventually(lock.locked)
    assert not lock.acquire(blocking=False)


@pytest.mark.slow
def test_sentinel_that_fails_after_its_announcement_is_asked_until_it_answers(service):
    sentinel = service.sentinels[0]
    lock = service.lock_on_old(sentinel)
    sentinel.errors = FAILURES
    asked = sentinel.questions.count("MASTERS")
    sentinel.fail_over(service.new)
    eventually(lambda: sentinel.questions.count("MASTERS") >= asked + 2)
    assert not lock.locked()

    sentinel.errors = {}
    eventually(lock.locked)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["failing", "lagging"])
def test_failover_is_followed_after_a_bad_answer_behind_one_address(service, fault):
    """The event comes from one sentinel, and the questions go to another, which recovers without an event."""
    address, leader, other = service.sentinels
    address.forward_to = lambda: leader
    lock = service.lock_on_old(address)
    address.forward_to = lambda: other
    for peer in set(address.peers) - set(leader.subscriptions()):
        peer.hang_up()
    other.errors = FAILURES if fault == "failing" else {}
    leader.fail_over(service.new)
    eventually(lambda: len(other.questions) >= 2)

    other.name_primary(service.new, 2)
    other.errors = {}
    eventually(lock.locked)


@pytest.mark.parametrize(("stage", "is_followed"), [("reconf_slaves", True), ("wait_promotion", False)])
def test_leader_that_lists_the_old_address_with_the_new_epoch_loses_a_tie(service, clock, stage, is_followed):
    """Before the promotion, the leader's epoch still belongs to the address that it lists."""
    leader, other, _ = service.sentinels
    leader.errors = other.errors = {GET_ADDRESS: "NOPERM this user has no permissions to run the command"}
    lock = service.lock_on_old(leader, other)
    leader.failover_state = stage
    leader.name_primary(service.old, 2)
    leader.wait_until_heard(lambda: (leader.announce(), clock(0.05)))

    other.name_primary(service.new, 2)
    other.wait_until_heard(lambda: (other.announce(), clock(0.05)))

    assert lock.locked() is is_followed


def test_suspended_worker_waits_for_the_good_sentinel_before_it_goes_back(service, clock, caplog, background):
    caplog.set_level(logging.INFO, "redbolt")
    good, outdated, _ = service.sentinels
    lock = service.lock_on_old(good, outdated)
    good.fail_over(service.new)
    eventually(lock.locked)

    good.may_reply.clear()
    looked_up = outdated.questions.count("MASTERS")
    clock(6)
    outdated.announce()
    eventually(lambda: sum("has changed" in line for line in caplog.messages) == 2)
    call = background.submit(lock.locked)
    outdated.wait_until_heard(lambda: (outdated.announce(), clock(0.05)))
    assert outdated.questions.count("MASTERS") > looked_up
    good.may_reply.set()
    assert call.result(10)


def test_jobs_with_their_own_event_loops_share_a_lookup(service, engine_kind):
    async def job():
        assert not await redbolt.asyncio.Lock(service.url(), "name", engine=engine_kind).locked()

    asyncio.run(job())
    eventually(lambda: all(each.subscriptions() for each in service.sentinels))
    sentinel, began = service.sentinels[0], time.monotonic()
    before = len(sentinel.peers)
    for _ in range(20):
        asyncio.run(job())
    assert len(sentinel.peers) - before <= 1 + time.monotonic() - began


def test_job_with_its_own_event_loop_uses_the_last_primary_while_all_sentinels_hang(
    service, engine_kind, clock
):
    async def job():
        return await redbolt.asyncio.Lock(service.url(), "name", engine=engine_kind, node_timeout=5).locked()

    assert not asyncio.run(job())
    for sentinel in service.sentinels:
        sentinel.may_reply.clear()
    clock(2)
    assert not asyncio.run(job())


def test_higher_epoch_wins_even_if_its_answers_are_always_late(service):
    good = service.sentinels[1]
    good.name_primary(service.new, 2)
    good.delay = 0.1
    eventually(service.lock().locked)


def test_outdated_answer_that_arrives_after_a_newer_one_does_not_lead_back(service, clock):
    good, late, _ = service.sentinels
    late.may_reply.clear()
    lock = service.lock_on_old(good, late)
    eventually(lambda: late.questions)
    good.fail_over(service.new)
    eventually(lock.locked)

    good.may_reply.clear()
    late.may_reply.set()
    late.wait_until_heard(lambda: clock(0.1))
    assert lock.locked()


@pytest.mark.parametrize("trouble", [None, "slow", "failing", "primary is down"])
def test_outdated_sentinel_does_not_lead_back_to_the_old_primary(service, clock, trouble):
    good, outdated, _ = service.sentinels
    lock = service.lock_on_old(good, outdated)
    good.fail_over(service.new)
    eventually(lock.locked)
    good.delay = 0.1 if trouble == "slow" else 0
    good.errors = FAILURES if trouble == "failing" else {}
    good.flags = "s_down,o_down,master" if trouble == "primary is down" else "master"

    outdated.wait_until_heard(lambda: (outdated.announce(), clock(0.05)))
    assert lock.locked()

    redbolt.close()  # so the next call needs a lookup
    clock(0.6)
    assert lock.locked()


@pytest.mark.parametrize("flags", ["master", "s_down,o_down,master"])
@pytest.mark.parametrize("late", ["good", "outdated"])
@pytest.mark.usefixtures("patient_lookups")
def test_first_lookup_prefers_the_higher_epoch_even_if_its_primary_is_down(service, monkeypatch, flags, late):
    # A listener would correct a wrong lookup.
    monkeypatch.setattr("redbolt._redis.engine.sentinel_failover.start_listeners", lambda primary: None)
    outdated, good, _ = service.sentinels
    good.name_primary(service.new, 2)
    good.flags = flags
    (good if late == "good" else outdated).delay = 0.05
    assert service.lock(good, outdated).locked()


def test_outdated_sentinel_that_answers_first_does_not_lead_back_after_a_pause(service, clock):
    good, outdated, _ = service.sentinels
    lock = service.lock_on_old(good, outdated)
    good.fail_over(service.new)
    eventually(lock.locked)

    redbolt.close()
    clock(60)
    good.delay = 0.1
    assert lock.locked()


@pytest.mark.parametrize("starts_on_new", [False, True])
def test_tie_keeps_the_address(service, clock, starts_on_new):
    first, other = (service.new, service.old) if starts_on_new else (service.old, service.new)
    for sentinel in service.sentinels:
        sentinel.name_primary(first, 1)
    lock = service.lock()
    assert lock.locked() == starts_on_new

    for sentinel in service.sentinels[1:]:
        sentinel.fail_over(other, epoch=1)
    for sentinel in service.sentinels[1:]:
        sentinel.wait_until_heard(lambda sentinel=sentinel: (sentinel.announce(), clock(0.05)))
        assert lock.locked() == starts_on_new


def test_rebuilt_sentinels_are_followed_after_five_seconds_and_not_before(service, clock):
    sentinel = service.sentinels[0]
    lock = service.lock_on_old(sentinel)
    started = time.monotonic()
    sentinel.wait_until_heard()

    sentinel.fail_over(service.new, epoch=0)
    for seconds in [1.5, 1.5, 1]:
        asked = sentinel.questions.count("MASTERS")
        clock(seconds)
        eventually(lambda asked=asked: sentinel.questions.count("MASTERS") > asked)
    assert not lock.locked() or time.monotonic() - started > 1

    clock(1)
    sentinel.wait_until_heard()
    assert lock.locked()


def test_old_answer_hides_neither_an_outage_nor_a_later_failover(service, clock):
    """A process without an address fails while no sentinel answers, whatever they said earlier."""
    sentinel = service.sentinels[0]
    service.lock_on_old(sentinel)
    redbolt.close()
    clock(6)
    sentinel.errors = FAILURES
    lock = service.lock(sentinel, database=1)
    with pytest.raises(redbolt.NodesUnavailable, match="no sentinel answers"):
        lock.locked()

    sentinel.name_primary(service.new, 2)
    sentinel.errors = {}
    clock(2)  # ends the pause between attempts to connect
    with suppress(redbolt.NodesUnavailable):  # the failure began another lookup, which may still be failing
        assert lock.locked()
    clock(2)
    assert lock.locked()


def test_listener_leaves_an_outdated_sentinel_behind_the_only_address(service, clock):
    address, good, outdated = service.sentinels
    good.name_primary(service.new, 2)
    address.forward_to = lambda: good
    lock = service.lock(address)
    assert lock.locked()
    eventually(good.subscriptions)

    address.forward_to = chain([outdated], repeat(good)).__next__
    for peer in set(address.peers) - set(good.subscriptions()):
        peer.hang_up()
    eventually(lambda: good.announce() or clock(0.05) or outdated.questions)

    good.wait_until_heard(lambda: (good.announce(), clock(0.05)))
    assert lock.locked()


def test_failover_during_a_lookup_is_followed(service, clock, background):
    """The reply to a reconnect's lookup names the old primary, and arrives after the announcement."""
    address, good, late = service.sentinels
    address.forward_to = lambda: good
    lock = service.lock_on_old(address)
    good.wait_until_heard()
    late.may_reply.clear()
    clock(0.6)  # so that the reconnect asks again
    address.forward_to = chain([late], repeat(good)).__next__
    raw(service.old, "CLIENT", "KILL", "TYPE", "normal")
    call = background.submit(lock.locked)
    eventually(lambda: late.questions)

    good.fail_over(service.new)
    good.wait_until_heard()
    late.may_reply.set()
    call.result(30)
    assert lock.locked()


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("later_answer", "expected"), [("new", "new"), (None, "old")], ids=["succeeds", "fails"]
)
def test_a_slow_lookup_yields_only_to_a_later_one_that_succeeds(monkeypatch, later_answer, expected):
    answers = ["old", later_answer]

    def getaddrinfo(host, port, flags):
        if flags or (answer := answers.pop()) is None:
            raise socket.gaierror("no answer")
        return [(socket.AF_INET, answer)]

    monkeypatch.setattr(resolve, "_getaddrinfo", getaddrinfo)
    resolver = resolve.Resolver(Node.from_url("redis://primary.invalid:1"), lambda: None, lambda: None)
    earlier, later = resolve.Lookup(), resolve.Lookup()
    resolver._look_up(later)
    resolver._look_up(earlier)

    assert resolver.addresses(lambda: True).addresses == [(socket.AF_INET, expected)]


def test_discovery_service_without_epochs_is_followed(service, clock):
    sentinel = service.sentinels[0]
    sentinel.omitted = {"config-epoch", "runid"}
    lock = service.lock_on_old(sentinel)
    sentinel.fail_over(service.new)
    eventually(lambda: clock(1) or lock.locked())


@pytest.mark.parametrize("option", ["cache_config", "single_connection_client"])
def test_options_of_the_sentinels_clients_do_not_reach_our_connections(valkey, engine_kind, option):
    options = {"socket_timeout": 30, "protocol": 2, "single_connection_client": True}
    if option == "cache_config":
        options = {"protocol": 3, "cache_config": pytest.importorskip("redis.cache").CacheConfig()}
    with ScriptedSentinel("main", valkey) as sentinel:
        # A client with a single connection connects at once, so it cannot be created for a stopped sentinel.
        with ScriptedSentinel("main", valkey) as stopped:
            addresses = [(each.host, each.port) for each in (sentinel, stopped)]
            manager = redis.Sentinel(addresses, sentinel_kwargs=options)
        with redbolt.Lock(manager.master_for("main"), "name", engine=engine_kind, node_timeout=30):
            assert raw(valkey, "EXISTS", "name")
        for client in manager.sentinels:
            client.close()
        redbolt.close()
