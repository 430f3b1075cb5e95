"""A release serves one waiting process, in the order of arrival."""

import pytest
from redis.crc import key_slot

from redbolt import LockLost
from redbolt._waiting import server_queue
from redbolt.local import LocalCluster, LocalSentinels
from tests.clients.test_cluster import SlotMove
from tests.support.clients import eventually, raw
from tests.support.contenders import ENTRIES, QUEUED_LOCK_TYPES, TICKETS, WAIT_TIMEOUT
from tests.support.monitor import Monitor

pytestmark = pytest.mark.usefixtures("only_messages")
STOCK = "{name}stock"


@pytest.mark.parametrize("lock_type", QUEUED_LOCK_TYPES)
def test_a_release_wakes_only_the_next(contenders, lock_type):
    contenders.lock_type = lock_type
    line = [contenders.holder(), *(contenders.waiter() for _ in range(3))]
    assert all(0 < contenders.ask("TTL", key) <= 90 for key in (TICKETS, ENTRIES))
    with Monitor(contenders.server) as monitor:
        contenders.assert_served_in_order(*line)
        seen = monitor.seen()
    messages = [words[2].split()[1] for words in seen if words[0] == ".PUBLISH" and "mailbox" in words[1]]
    assert len(messages) - messages.count("watch") <= 3


@pytest.mark.parametrize("lock_type", QUEUED_LOCK_TYPES)
def test_a_holder_that_comes_again_goes_to_the_end(contenders, lock_type):
    contenders.lock_type = lock_type
    holder, *others = contenders.holder(), contenders.waiter(), contenders.waiter()
    holder.release()
    others[0].wait_until_held()
    contenders.wait_for_tickets(1 if "Semaphore" in lock_type else 2)
    holder.acquire()
    contenders.wait_for_tickets(2 if "Semaphore" in lock_type else 3)
    contenders.assert_served_in_order(*others, holder)


def test_a_waiter_with_its_own_token_has_a_place(contenders):
    holder, own = contenders.holder(), contenders.new()
    own.acquisition = own.start(lambda: own.lock.acquire(token="mine"))
    contenders.wait_for_tickets(2)
    last = contenders.waiter()
    holder.release()
    own.wait_until_held()
    assert contenders.ask("GET", "name") == b"mine"
    contenders.assert_served_in_order(own, last)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_nothing_stays_in_the_tracking_table(contenders, lock_type):
    contenders.lock_type = lock_type
    contenders.ask("FLUSHALL")
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())
    eventually(lambda: contenders.ask("INFO", "stats")["tracking_total_keys"] == 0)


def test_a_semaphore_serves_as_many_as_it_has_permits(contenders):
    contenders.lock_type = "Semaphore"
    holders = [contenders.new(permits=2).acquire().wait_until_held() for _ in range(2)]
    line = [contenders.waiter(permits=2) for _ in range(4)]
    for pair in (line[:2], line[2:]):
        assert not any(contender.acquisition.done() for contender in pair)
        for holder in holders:
            holder.release()
        holders = [contender.wait_until_held() for contender in pair]
    for holder in holders:
        holder.release()
    contenders.wait_for_tickets(0)


def test_names_that_differ_in_braces_have_separate_queues():
    names = [b"a", b"{a}", b"{a}:sleepers", b"{a}:tickets"]
    keys = {key for name in names for key in server_queue.keys_of_queue(name)}
    assert len(keys) == 8
    assert {key_slot(key) for key in keys} == {key_slot(b"a")}


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_a_multi_lock_gives_up_the_places_of_its_members(contenders, lock_type):
    contenders.lock_type = lock_type
    holder, both = contenders.holder(), contenders.new()
    other = getattr(both.api, lock_type)(both.url, "other", engine=contenders.engine_kind, node_timeout=2)
    both.lock = both.api.MultiLock(both.lock, other)
    both.acquire()
    contenders.wait_for_tickets(2)
    contenders.assert_served_in_order(holder, both, contenders.waiter())


def test_a_holder_that_has_lost_its_lease_gives_up_its_place(contenders):
    holder, waiter = contenders.holder(), contenders.waiter()
    contenders.ask("DEL", "name")
    with pytest.raises(LockLost):
        holder.release()
    contenders.assert_served_in_order(waiter)


@pytest.fixture
def sellers(contenders):
    """A transaction that has the hot lock, and one that waits for it."""
    contenders.transaction(warm := contenders.new()).acquisition.result(WAIT_TIMEOUT)["{name}other"] = 1
    warm.commit()  # the server knows the script now
    second, first = contenders.holder(), contenders.transaction(contenders.new())
    contenders.wait_for_tickets(2)
    second.release()
    first.acquisition.result(WAIT_TIMEOUT)
    contenders.transaction(second)
    contenders.wait_for_tickets(2)
    return first, second


@pytest.mark.parametrize("value", [b"", b"3:a =\r\n\0\xff:", None, b"x" * 20_000], ids=lambda v: repr(v)[:9])
def test_a_transaction_sees_what_the_one_before_has_written(contenders, sellers, value):
    first, second = sellers
    if value is not None:
        first.acquisition.result()[STOCK] = value
    first.commit()
    assert second.acquisition.result(WAIT_TIMEOUT)[STOCK] == value
    second.commit()
    contenders.wait_for_tickets(0)


def test_a_transaction_begins_with_a_full_lease(contenders, sellers):
    first, second = sellers
    first.acquisition.result()[STOCK] = 1
    with Monitor(contenders.server) as monitor:
        first.commit()
        second.acquisition.result(WAIT_TIMEOUT)
        writes = [words for words in monitor.seen() if words[0] in ("SET", ".SET") and words[1] == "name"]
    assert writes[-1][-1] == "30000"  # a renewal could hide a shorter one from PTTL
    assert contenders.ask("PTTL", "name") > 15_000
    assert second.do(second.lock.left) > 15
    second.commit()


def test_a_message_carries_no_data(contenders, sellers):
    """Not even to a waiter of an earlier release, which asks for it by a digest."""
    first, second = sellers
    [ticket] = contenders.ask("ZRANGE", TICKETS, 1, 1)
    assert contenders.ask("HGET", ENTRIES, ticket).split(b" ")[-1] == b""
    contenders.ask("HSET", ENTRIES, ticket, contenders.ask("HGET", ENTRIES, ticket) + b"a" * 40)
    first.acquisition.result()[STOCK] = "secret"
    with Monitor(contenders.server) as monitor:
        first.commit()
        assert second.acquisition.result(WAIT_TIMEOUT)[STOCK] == b"secret"
        messages = [words[2] for words in monitor.seen() if words[0] == ".PUBLISH"]
    second.commit()
    assert [message.split(" ", 1)[1] for message in messages] == ["reserved 0"]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "Semaphore"])
def test_in_a_cluster(cluster, contenders, lock_type):
    contenders.lock_type = contenders.name = lock_type
    contenders.url, contenders.server = cluster.url, SlotMove(cluster, lock_type).source
    contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a{b", "a}b", "a{}b"])
def test_a_name_whose_queue_would_be_in_another_slot(cluster, contenders, name):
    contenders.url, contenders.name = cluster.url, name
    holder, waiter = contenders.new().acquire().wait_until_held(), contenders.new().acquire()
    eventually(lambda: "no queue" in waiter.lock.waiting.reason)
    contenders.assert_served_in_order(holder, waiter)


def serve_in_any_order(line):
    while line:
        [holder] = eventually(lambda: [contender for contender in line if contender.acquisition.done()], 5)
        holder.wait_until_held().release()
        line.remove(holder)


@pytest.mark.slow
def test_a_slot_moves(cluster, contenders, quick_checks):
    move = SlotMove(cluster, "name")
    contenders.url, contenders.server = cluster.url, move.source
    line = [
        contenders.new(timeout=30).acquire().wait_until_held(),
        *(contenders.waiter(timeout=30) for _ in range(3)),
    ]
    move.begin()
    move.keys()
    move.end()
    serve_in_any_order(line)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["valkey"], indirect=True)
def test_with_sentinels_and_a_failover(contenders, monkeypatch):
    with LocalSentinels(replicas=1) as group:
        contenders.url, contenders.server = group.url, group.primary
        contenders.assert_served_in_order(contenders.holder(), contenders.waiter(), contenders.waiter())
        monkeypatch.undo()
        line = [contenders.holder(), contenders.waiter(), contenders.waiter()]
        [replica] = [node for node in group.servers if node is not contenders.server]
        eventually(lambda: raw(replica, "ZCARD", TICKETS) == 3, 10)
        group.fail_over()
        serve_in_any_order(line)


@pytest.mark.parametrize("lock_type", ["ReentrantLock", "FencedLock", "WriteLock"])
def test_only_a_plain_reentrant_lock_takes_the_fast_path_and_all_reenter(contenders, monkeypatch, lock_type):
    monkeypatch.setattr("redbolt._waiting.queue.HOT_NS", 60_000_000_000)
    contenders.lock_type = lock_type
    holder, other = contenders.holder(), contenders.waiter()
    holder.release()
    other.wait_until_held()
    other.lock._lock_profile.registry.leases.clear()  # as if that holder were in another process
    holder.acquire()
    contenders.wait_for_tickets(2)
    assert (holder.lock._wait_queue.ticket_cache is not None) == (lock_type == "ReentrantLock")

    other.release()
    holder.wait_until_held().acquire().wait_until_held()
    other.acquire()
    contenders.wait_for_tickets(2)
    assert holder.do(lambda: holder.lock.hold_count) == 2
    holder.release()
    contenders.assert_served_in_order(holder, other)
