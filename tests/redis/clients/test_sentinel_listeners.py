"""A process keeps asking each sentinel: what that catches, what it costs, and what it logs."""

import logging
import threading

import pytest
import redis.sentinel

import redbolt
from redbolt._base.clock import now_ns
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import InBackground
from tests.support.scripted_sentinels import GET_ADDRESS, scripted_service  # noqa: F401
from tests.support.timing_checks import timing_check


def listener_threads():
    return sum(thread.name == "redbolt-sentinel" for thread in threading.enumerate())


def at_once(count, call):
    barrier = threading.Barrier(count, timeout=10 * SLACK)
    for each in [InBackground(lambda number=number: call(number, barrier)) for number in range(count)]:
        each.result()


@pytest.mark.slow
def test_failover_without_an_event_is_followed(service):
    lock, sentinel = service.lock_on_old(), service.sentinels[2]
    sentinel.wait_until_heard()
    sentinel.name_primary(service.new, 2)
    eventually(lock.locked)


def test_each_event_brings_a_question_forward(service):
    sentinel = service.sentinels[0]
    service.lock_on_old(sentinel)
    asked = len(sentinel.questions)
    eventually(lambda: sentinel.announce() or len(sentinel.questions) > asked + 15)


def test_only_the_address_is_polled_while_nothing_changes(service):
    sentinel = service.sentinels[0]
    lock = service.lock_on_old(sentinel)
    sentinel.wait_until_heard()
    asked = len(sentinel.questions)
    sentinel.wait_until_heard()
    assert set(sentinel.questions[asked:]) == {GET_ADDRESS}
    assert not lock.locked()


@pytest.mark.slow
def test_silent_subscription_does_not_stop_the_poll(service):
    sentinel = service.sentinels[0]
    sentinel.ignored = {"SUBSCRIBE"}
    lock = service.lock(sentinel)
    assert not lock.locked()
    eventually(lambda: sentinel.received("SUBSCRIBE"))
    sentinel.name_primary(service.new, 2)
    eventually(lock.locked)


@pytest.mark.slow
@pytest.mark.parametrize("is_dropped", [True, False], ids=["dropped", "healthy"])
def test_idle_subscription_is_replaced_only_if_it_is_silent(service, clock, is_dropped):
    sentinel = service.sentinels[0]
    service.lock_on_old(sentinel)
    sentinel.wait_until_heard()
    [first] = sentinel.subscriptions()
    if is_dropped:
        sentinel.drop_subscriptions()

    eventually(lambda: clock(1) or sentinel.received("PING"))
    sentinel.wait_until_heard()
    [second] = eventually(sentinel.subscriptions)
    assert (second is not first) == is_dropped
    eventually(lambda: sentinel.connections() == 2)


def hang_behind_one_address(service):
    """Let the sentinel that a lock reached stop answering, while its address leads on to a good one."""
    address, hanging, good = service.sentinels
    address.forward_to = lambda: hanging
    lock = service.lock_on_old(address, timeout=0.5 * SLACK)
    hanging.wait_until_heard()
    good.name_primary(service.new, 2)
    address.forward_to = lambda: good
    hanging.ignored = {"SENTINEL"}
    hanging.announce()
    return lock


@pytest.mark.slow
def test_listener_leaves_a_silent_sentinel_behind_the_only_address(service):
    eventually(hang_behind_one_address(service).locked)


@pytest.mark.slow
@pytest.mark.timing
def test_listener_reconnects_without_a_pause_after_a_timeout(service):
    eventually(hang_behind_one_address(service).locked)
    questions = service.sentinels[0].received("SENTINEL")
    *_, unanswered = (each for each in questions if each.connection == 1)  # the first one was the lookup's
    following = questions[questions.index(unanswered) + 1]
    with timing_check():
        assert following.at - unanswered.at < 0.5 * SLACK + 0.4


@pytest.mark.slow
@pytest.mark.parametrize("channels", [[], ["+switch-master"]], ids=["no events", "late events"])
def test_user_with_the_least_permissions_follows_by_polling_and_is_warned_once(service, caplog, channels):
    denied = {GET_ADDRESS, "+promoted-slave", "+switch-master"} - set(channels)
    for sentinel in service.sentinels:
        sentinel.errors = dict.fromkeys(denied, "NOPERM this user has no permissions")
    lock = service.lock()
    assert not lock.locked()
    eventually(lambda: all(len(each.received("SUBSCRIBE")) >= 2 for each in service.sentinels))

    for primary, epoch in (service.new, 2), (service.old, 3):
        service.sentinels[0].name_primary(primary, epoch)
        eventually(lambda primary=primary: lock.locked() == (primary is service.new))
    [warning] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert "+sentinel|get-master-addr-by-name and &+promoted-slave" in warning.getMessage()


@pytest.mark.parametrize("other", [{"database": 1}, {"user": "ann:secret@"}], ids=["database", "user"])
@pytest.mark.parametrize("reused", [0, 1])
def test_lock_that_is_reused_after_close_follows_a_failover(service, other, reused):
    for server in service.old, service.new:
        raw(server, "ACL", "SETUSER", "ann", "on", ">secret", "+@all", "~*", "&*")
    sentinel = service.sentinels[0]
    lock = [service.lock_on_old(sentinel), service.lock_on_old(sentinel, **other)][reused]
    redbolt.close()
    eventually(lambda: not sentinel.subscriptions())

    assert not lock.locked()
    eventually(sentinel.subscriptions)
    sentinel.fail_over(service.new)
    eventually(lock.locked)


def test_each_sentinel_has_one_thread_and_two_connections(service):
    """That also holds if several engines find the primary at once. Nothing is left after ``close()``."""
    locks = [service.lock(database=number % 4) for number in range(8)]
    at_once(8, lambda number, barrier: (barrier.wait(), locks[number].locked()))
    assert listener_threads() == 3
    for sentinel in service.sentinels:
        sentinel.fail_over(service.new)
    eventually(locks[0].locked)
    eventually(lambda: [each.connections() for each in service.sentinels] == [2, 2, 2])
    assert listener_threads() == 3

    redbolt.close()
    eventually(lambda: not listener_threads() and not any(each.connections() for each in service.sentinels))


def test_close_ends_the_listener_of_a_silent_sentinel(service):
    sentinel = service.sentinels[0]
    service.lock_on_old(sentinel)
    sentinel.ignored = {"SENTINEL"}
    sentinel.announce()
    eventually(lambda: len(sentinel.received("SENTINEL")) > len(sentinel.questions))
    redbolt.close()
    eventually(lambda: not listener_threads() and not sentinel.connections(), 3)


def test_sentinels_are_not_asked_for_each_connection(service):
    """The primary's address is cached even if the client's own class opens the connections."""
    sentinel = service.sentinels[0]
    manager = redis.sentinel.Sentinel([(sentinel.host, sentinel.port)], socket_timeout=30)
    client = manager.master_for(service.name, redis_connect_func=lambda connection: connection.on_connect())

    def use(number, barrier):
        with redbolt.Lock(client, f"name:{number}"):
            barrier.wait()

    with redbolt.Lock(client, "name"):
        sentinel.wait_until_heard()
        lookups = sentinel.questions.count("MASTERS")
        at_once(5, use)
    assert sentinel.questions.count("MASTERS") == lookups


@pytest.mark.parametrize("databases", [1, 2])
def test_each_failover_is_logged_once_with_both_addresses(service, caplog, databases):
    def lines():
        for sentinel in service.sentinels:
            sentinel.wait_until_heard()
        return [(record.levelname, record.getMessage().partition(": ")[2]) for record in caplog.records]

    caplog.set_level(logging.INFO, "redbolt")
    locks = [service.lock_on_old(database=number) for number in range(databases)]
    expected = []
    assert lines() == expected

    for old, new, epoch in (service.old, service.new, 2), (service.new, service.old, 3):
        for sentinel in service.sentinels:
            sentinel.fail_over(new, epoch)
        eventually(lambda new=new: all(lock.locked() == (new is service.new) for lock in locks))
        expected.append(
            ("INFO", f"the primary has changed from {old.host}:{old.port} to {new.host}:{new.port}")
        )
        assert lines() == expected
    assert all(message.startswith(service.name) for message in caplog.messages)


@pytest.mark.parametrize("is_only_address", [False, True])
def test_sentinel_that_lacks_the_service_keeps_its_connection_unless_it_is_alone(
    service, clock, is_only_address
):
    sentinel = service.sentinels[0]
    service.lock_on_old(*[sentinel] * is_only_address)
    sentinel.wait_until_heard()
    connections = len(sentinel.peers)

    sentinel.service = "another"
    asked = len(sentinel.questions)

    def has_asked_several_times():  # on any connection, unlike in `wait_until_heard`
        sentinel.announce()
        clock(0.1)
        return len(sentinel.questions) >= asked + 8

    eventually(has_asked_several_times, 10)
    assert (len(sentinel.peers) > connections) == is_only_address


def test_service_that_moves_to_other_sentinels_at_the_same_addresses_is_followed(service, clock):
    *old, new = service.sentinels
    lock = service.lock_on_old(*old)
    new.name_primary(service.new, 2)
    for sentinel in old:
        sentinel.wait_until_heard()
    for sentinel in old:
        sentinel.service = "another"
        sentinel.forward_to = lambda: new

    eventually(lambda: clock(0.5) or new.subscriptions())
    assert lock.locked()


def pass_seconds(clock, seconds, *sentinels):
    """Move the clock in steps, so that these sentinels' last answers are always recent."""
    for _ in range(seconds):
        clock(1)
        for sentinel in sentinels:
            sentinel.wait_until_heard()


@pytest.mark.every_case
def test_listener_reaches_a_moved_sentinel_while_another_one_names_the_primary(service, clock):
    answering, old, new = service.sentinels
    lock = service.lock_on_old(answering, old)
    old.wait_until_heard()
    old.service = "another"
    old.forward_to = lambda: new

    pass_seconds(clock, 6, answering)

    eventually(new.subscriptions, 3)
    new.fail_over(service.new)
    eventually(lock.locked)


def test_listener_with_winning_answers_keeps_its_connections_even_after_one_error(service, clock):
    sentinel, other = service.sentinels[:2]
    service.lock_on_old(sentinel, other)
    sentinel.wait_until_heard()
    connections = len(sentinel.peers)

    pass_seconds(clock, 11, sentinel)
    sentinel.errors = dict.fromkeys([GET_ADDRESS, "MASTERS"], "ERR try again")
    asked = len(sentinel.questions)
    eventually(lambda: sentinel.announce() or len(sentinel.questions) > asked)
    sentinel.errors = {}
    clock(0.5)
    sentinel.wait_until_heard()

    assert len(sentinel.peers) == connections


def test_listener_of_a_sentinel_that_lacks_the_service_reconnects_every_five_seconds(service, clock):
    answering, lacking = service.sentinels[:2]
    service.lock_on_old(answering, lacking)
    lacking.wait_until_heard()
    started_ns = now_ns()
    connections = len(lacking.peers)
    lacking.service = "another"
    lacking.announce()

    for _ in range(13):
        asked = len(lacking.questions)
        pass_seconds(clock, 1, answering)
        eventually(lambda asked=asked: len(lacking.questions) > asked)

    seconds = (now_ns() - started_ns) / 1e9
    assert 2 <= len(lacking.peers) - connections <= seconds // 5 + 1
