"""A release serves one waiting process, in the order of arrival."""

import pytest
from redis.crc import key_slot

from redbolt import LockLost
from redbolt._waiting import server_queue
from redbolt.local import LocalCluster, LocalSentinels
from tests.clients.test_cluster import SlotMove
from tests.support.clients import eventually, raw
from tests.support.monitor import Monitor
from tests.support.rivals import LIMIT, SLEEPERS, TICKETS, TYPES

pytestmark = pytest.mark.usefixtures("only_messages")
STOCK = "{name}stock"


@pytest.mark.parametrize("lock_type", TYPES)
def test_a_release_wakes_only_the_next(rivals, lock_type):
    rivals.lock_type = lock_type
    line = [rivals.holder(), *(rivals.waiter() for _ in range(3))]
    assert all(0 < rivals.ask("TTL", key) <= 90 for key in (TICKETS, SLEEPERS))
    with Monitor(rivals.server) as monitor:
        rivals.serve(*line)
        seen = monitor.seen()
    messages = [words[2].split()[1] for words in seen if words[0] == ".PUBLISH" and "mailbox" in words[1]]
    assert len(messages) - messages.count("watch") <= 3


@pytest.mark.parametrize("lock_type", TYPES)
def test_a_holder_that_comes_again_goes_to_the_end(rivals, lock_type):
    rivals.lock_type = lock_type
    holder, *others = rivals.holder(), rivals.waiter(), rivals.waiter()
    holder.release()
    others[0].holds()
    rivals.listed(1 if "Semaphore" in lock_type else 2)
    holder.acquire()
    rivals.listed(2 if "Semaphore" in lock_type else 3)
    rivals.serve(*others, holder)


def test_a_waiter_with_its_own_token_has_a_place(rivals):
    holder, own = rivals.holder(), rivals.new()
    own.got = own.start(lambda: own.lock.acquire(token="mine"))
    rivals.listed(2)
    last = rivals.waiter()
    holder.release()
    own.holds()
    assert rivals.ask("GET", "name") == b"mine"
    rivals.serve(own, last)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_nothing_stays_in_the_tracking_table(rivals, lock_type):
    rivals.lock_type = lock_type
    rivals.ask("FLUSHALL")
    rivals.serve(rivals.holder(), rivals.waiter(), rivals.waiter())
    eventually(lambda: rivals.ask("INFO", "stats")["tracking_total_keys"] == 0)


def test_a_semaphore_serves_as_many_as_it_has_permits(rivals):
    rivals.lock_type = "Semaphore"
    holders = [rivals.new(permits=2).acquire().holds() for _ in range(2)]
    line = [rivals.waiter(permits=2) for _ in range(4)]
    for pair in (line[:2], line[2:]):
        assert not any(rival.got.done() for rival in pair)
        for holder in holders:
            holder.release()
        holders = [rival.holds() for rival in pair]
    for holder in holders:
        holder.release()
    rivals.listed(0)


def test_names_that_differ_in_braces_have_separate_queues():
    names = [b"a", b"{a}", b"{a}:sleepers", b"{a}:tickets"]
    keys = {key for name in names for key in server_queue.keys_of_queue(name)}
    assert len(keys) == 8
    assert {key_slot(key) for key in keys} == {key_slot(b"a")}


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_a_multi_lock_gives_up_the_places_of_its_members(rivals, lock_type):
    rivals.lock_type = lock_type
    holder, both = rivals.holder(), rivals.new()
    other = getattr(both.api, lock_type)(both.url, "other", engine=rivals.engine_kind, node_timeout=2)
    both.lock = both.api.MultiLock(both.lock, other)
    both.acquire()
    rivals.listed(2)
    rivals.serve(holder, both, rivals.waiter())


def test_a_holder_that_has_lost_its_lease_gives_up_its_place(rivals):
    holder, waiter = rivals.holder(), rivals.waiter()
    rivals.ask("DEL", "name")
    with pytest.raises(LockLost):
        holder.release()
    rivals.serve(waiter)


@pytest.fixture
def sellers(rivals):
    """A transaction that has the hot lock, and one that waits for it."""
    rivals.transaction(warm := rivals.new()).got.result(LIMIT)["{name}other"] = 1
    warm.commit()  # the server knows the script now
    second, first = rivals.holder(), rivals.transaction(rivals.new())
    rivals.listed(2)
    second.release()
    first.got.result(LIMIT)
    rivals.transaction(second)
    rivals.listed(2)
    return first, second


@pytest.mark.parametrize("value", [b"", b"3:a =\r\n\0\xff:", None, b"x" * 20_000], ids=lambda v: repr(v)[:9])
def test_a_transaction_sees_what_the_one_before_has_written(rivals, sellers, value):
    first, second = sellers
    if value is not None:
        first.got.result()[STOCK] = value
    first.commit()
    assert second.got.result(LIMIT)[STOCK] == value
    second.commit()
    rivals.listed(0)


def test_a_transaction_begins_with_a_full_lease(rivals, sellers):
    first, second = sellers
    first.got.result()[STOCK] = 1
    with Monitor(rivals.server) as monitor:
        first.commit()
        second.got.result(LIMIT)
        writes = [words for words in monitor.seen() if words[0] in ("SET", ".SET") and words[1] == "name"]
    assert writes[-1][-1] == "30000"  # a renewal could hide a shorter one from PTTL
    assert rivals.ask("PTTL", "name") > 15_000
    assert second.do(second.lock.left) > 15
    second.commit()


def test_a_message_carries_no_data(rivals, sellers):
    """Not even to a waiter of an earlier release, which asks for it by a digest."""
    first, second = sellers
    [ticket] = rivals.ask("ZRANGE", TICKETS, 1, 1)
    assert rivals.ask("HGET", SLEEPERS, ticket).split(b" ")[-1] == b""
    rivals.ask("HSET", SLEEPERS, ticket, rivals.ask("HGET", SLEEPERS, ticket) + b"a" * 40)
    first.got.result()[STOCK] = "secret"
    with Monitor(rivals.server) as monitor:
        first.commit()
        assert second.got.result(LIMIT)[STOCK] == b"secret"
        messages = [words[2] for words in monitor.seen() if words[0] == ".PUBLISH"]
    second.commit()
    assert [message.split(" ", 1)[1] for message in messages] == ["reserved 0"]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as made:
        yield made


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "Semaphore"])
def test_in_a_cluster(cluster, rivals, lock_type):
    rivals.lock_type = rivals.name = lock_type
    rivals.url, rivals.server = cluster.url, SlotMove(cluster, lock_type).source
    rivals.serve(rivals.holder(), rivals.waiter(), rivals.waiter())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a{b", "a}b", "a{}b"])
def test_a_name_whose_queue_would_be_in_another_slot(cluster, rivals, name):
    rivals.url, rivals.name = cluster.url, name
    holder, waiter = rivals.new().acquire().holds(), rivals.new().acquire()
    eventually(lambda: "no queue" in waiter.lock.waiting.reason)
    rivals.serve(holder, waiter)


def serve_in_any_order(line):
    while line:
        [holder] = eventually(lambda: [rival for rival in line if rival.got.done()], 5)
        holder.holds().release()
        line.remove(holder)


@pytest.mark.slow
def test_a_slot_moves(cluster, rivals, quick_checks):
    move = SlotMove(cluster, "name")
    rivals.url, rivals.server = cluster.url, move.source
    line = [rivals.new(timeout=30).acquire().holds(), *(rivals.waiter(timeout=30) for _ in range(3))]
    move.begin()
    move.keys()
    move.end()
    serve_in_any_order(line)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["valkey"], indirect=True)
def test_with_sentinels_and_a_failover(rivals, monkeypatch):
    with LocalSentinels(replicas=1) as group:
        rivals.url, rivals.server = group.url, group.primary
        rivals.serve(rivals.holder(), rivals.waiter(), rivals.waiter())
        monkeypatch.undo()
        line = [rivals.holder(), rivals.waiter(), rivals.waiter()]
        [replica] = [node for node in group.servers if node is not rivals.server]
        eventually(lambda: raw(replica, "ZCARD", TICKETS) == 3, 10)
        group.fail_over()
        serve_in_any_order(line)


@pytest.mark.parametrize("lock_type", ["ReentrantLock", "FencedLock", "WriteLock"])
def test_only_a_plain_reentrant_lock_takes_the_fast_path_and_all_reenter(rivals, monkeypatch, lock_type):
    monkeypatch.setattr("redbolt._waiting.queue.HOT_NS", 60_000_000_000)
    rivals.lock_type = lock_type
    holder, other = rivals.holder(), rivals.waiter()
    holder.release()
    other.holds()
    other.lock._lock_profile.registry.leases.clear()  # as if that holder were in another process
    holder.acquire()
    rivals.listed(2)
    assert (holder.lock._wait_queue.ticket_cache is not None) == (lock_type == "ReentrantLock")

    other.release()
    holder.holds().acquire().holds()
    other.acquire()
    rivals.listed(2)
    assert holder.do(lambda: holder.lock.hold_count) == 2
    holder.release()
    rivals.serve(holder, other)
