"""Semaphore: leased permits, on the data of Redisson's RPermitExpirableSemaphore."""

from __future__ import annotations

import copy
import random
import time
from typing import Any

import pytest
from redis import Redis

import redbolt
from redbolt import LockError, LockLost, LockNotOwned, NodesUnavailable, SetupError
from redbolt.local import LocalNode
from tests.support.actors import Actors
from tests.support.clients import BRIEF, SLACK, eventually, raw
from tests.support.proxy import FaultProxy


def test_as_many_as_there_are_permits(anywhere: Actors) -> None:
    sem, everybody = anywhere.lock("Semaphore", permits=3), [anywhere.new() for _ in range(5)]
    assert everybody[0].do(sem.available) == 3
    assert [actor.do(lambda: sem.acquire(blocking=False)) for actor in everybody] == [True] * 3 + [False] * 2
    assert everybody[0].do(sem.available) == 0
    assert everybody[0].do(sem.locked)
    ids = {everybody[who].do(lambda: sem.lease.token) for who in range(3)}
    members = anywhere.ask("ZRANGE", "{name}:timeout", 0, -1)
    assert {member.hex().encode() for member in members} == ids
    waiting = everybody[3].start(sem.acquire)
    everybody[0].do(sem.release)
    assert waiting.result(5 * SLACK)
    with pytest.raises(LockNotOwned):
        everybody[0].do(sem.release)
    for who in (1, 2, 3):
        everybody[who].do(sem.release)
    assert anywhere.ask("GET", "name") == b"3"
    assert anywhere.ask("EXISTS", "{name}:timeout") == 0


def test_a_permit_whose_holder_is_gone_is_free_again(actors: Actors) -> None:
    lease = 0.5 * SLACK
    sem, one, two = actors.lock("Semaphore", lease, permits=1), actors.new(), actors.new()
    started = time.monotonic()
    one.do(sem.acquire)
    assert two.do(lambda: sem.acquire(blocking_timeout=10 * SLACK))
    assert time.monotonic() - started >= lease
    with pytest.raises(LockLost):
        one.do(sem.release)
    two.do(sem.release)
    assert one.do(sem.available) == 1


def test_the_number_of_permits_changes(actors: Actors) -> None:
    """What was set first counts, whatever other objects say."""
    sem, everybody = actors.lock("Semaphore", permits=2), [actors.new() for _ in range(4)]
    everybody[0].do(sem.acquire)
    other = actors.lock("Semaphore", permits=50)
    assert everybody[1].do(other.available) == 1
    assert everybody[1].do(lambda: other.set_permits(4)) == 3
    assert all(actor.do(lambda: sem.acquire(blocking=False)) for actor in everybody[1:])
    assert everybody[0].do(lambda: sem.set_permits(1)) == -3
    for actor in everybody:
        actor.do(sem.release)
    assert everybody[0].do(sem.available) == 1


def test_redisson_is_told_of_free_permits_only(engine_kind: str, valkey: LocalNode) -> None:
    """It wakes as many waiters as the message says, and fails at a number below 0."""
    sem, other = (redbolt.Semaphore(valkey.url, "name", 2, 10, engine=engine_kind) for _ in range(2))
    with Redis.from_url(valkey.url) as client, client.pubsub() as channel, sem, other:
        channel.subscribe("redisson_sc:{name}")
        assert [sem.set_permits(permits) for permits in (1, 2, 5)] == [-1, 0, 3]
        messages = (channel.get_message(timeout=5 * SLACK) for _ in range(2))
        assert [message["data"] for message in messages] == [1, b"3"]


def test_a_release_tells_redisson_of_free_permits_only(engine_kind: str, valkey: LocalNode) -> None:
    """There may be fewer permits by now than are held."""
    sem, other, third = (redbolt.Semaphore(valkey.url, "name", 3, 10, engine=engine_kind) for _ in range(3))
    plain = redbolt.PlainSemaphore(valkey.url, "plain", engine=engine_kind)
    with Redis.from_url(valkey.url) as client, client.pubsub() as channel:
        for one in (sem, other, third):
            one.acquire()
        assert sem.set_permits(1) == -2
        client.set("plain", -2)
        for name, releases in (
            ("name", [sem.release, other.release, third.release]),
            ("plain", [plain.release] * 3),
        ):
            channel.subscribe(f"redisson_sc:{{{name}}}")
            assert channel.get_message(timeout=5 * SLACK)["type"] == "subscribe"
            for release in releases:
                release()
            assert channel.get_message(timeout=5 * SLACK)["data"] == b"1"


def test_permits_that_are_held_count_when_only_their_number_was_deleted(actors: Actors) -> None:
    sem, everybody = actors.lock("Semaphore", permits=3), [actors.new() for _ in range(4)]
    for who in (0, 1):
        everybody[who].do(sem.acquire)
    actors.ask("DEL", "name")
    assert everybody[0].do(sem.available) == 1
    everybody[0].do(sem.release)
    assert actors.ask("EXISTS", "name") == 0
    assert [everybody[who].do(lambda: sem.acquire(blocking=False)) for who in (0, 2, 3)] == [
        True,
        True,
        False,
    ]
    for who in (0, 1, 2):
        everybody[who].do(sem.release)
    assert everybody[0].do(sem.available) == 3


def test_permits_end_with_their_semaphore(actors: Actors) -> None:
    """Redisson's trySetPermits can say when that is. The next semaphore of that name has its own number."""
    actors.ask("SET", "name", 2, "PX", 60_000)
    sem, one = actors.lock("Semaphore", 600, permits=9), actors.new()
    one.do(sem.acquire)
    assert 50_000 < actors.ask("PTTL", "{name}:timeout") <= 60_000
    actors.ask("DEL", "name")  # also if only the number is deleted, or evicted
    two = actors.new()
    two.do(sem.acquire)
    assert 50_000 < actors.ask("PTTL", "name") <= 60_000


def test_an_id_that_is_used_twice_costs_no_permit(actors: Actors) -> None:
    sem, one, two = actors.lock("Semaphore", permits=3), actors.new(), actors.new()
    assert one.do(lambda: sem.acquire(token="ab" * 16))
    assert not two.do(lambda: sem.acquire(token="ab" * 16, blocking=False))
    one.do(sem.release)
    assert one.do(sem.available) == 3


def test_a_name_that_a_lock_has(actors: Actors) -> None:
    lock, one, two = actors.lock("Lock"), actors.new(), actors.new()
    permits, plain = actors.lock("Semaphore", permits=3), actors.latch("PlainSemaphore")
    one.do(lock.acquire)
    assert not two.do(lambda: permits.acquire(blocking=False))
    assert not two.do(lambda: plain.acquire(blocking=False))
    for call in (permits.available, plain.available, plain.release):
        with pytest.raises(SetupError, match="its key holds no number"):
            two.do(call)
    assert two.do(permits.locked)
    one.do(lock.release)
    assert not two.do(permits.locked)
    actors.ask("HSET", "name", "a", 1)
    assert two.do(permits.locked)


def test_one_permit_for_a_caller_and_object(actors: Actors) -> None:
    sem, actor = actors.lock("Semaphore", permits=2), actors.new()
    actor.do(sem.acquire)
    assert not actor.do(lambda: sem.acquire(blocking=False))
    with pytest.raises(LockError, match="create another semaphore object"):
        actor.do(sem.acquire)
    other = copy.copy(actors.lock("Semaphore", permits=2))
    assert actor.do(other.acquire)
    actor.do(other.release)
    actor.do(sem.release)


def test_what_cannot_work(actors: Actors) -> None:
    for permits in (0, -1, 1 << 31):
        with pytest.raises(ValueError, match="permits must be from 1"):
            actors.lock("Semaphore", permits=permits)
    with pytest.raises(TypeError, match="permits must be an int"):
        actors.lock("Semaphore", permits="3")
    sem, actor = actors.lock("Semaphore", permits=3), actors.new()
    with pytest.raises(TypeError, match="has no transactions"):
        sem.transaction("stock")
    actors.ask("HSET", "name", "a", 1)
    assert not actor.do(lambda: sem.acquire(blocking=False))
    with pytest.raises((NodesUnavailable, SetupError), match="WRONGTYPE"):
        actor.do(sem.available)


@pytest.mark.parametrize("seed", range(2))
def test_random_calls_as_in_a_model(actors: Actors, seed: int) -> None:
    """By six holders for three permits, which change in number."""
    chance = random.Random(seed)
    sem, everybody = actors.lock("Semaphore", permits=3), [actors.new() for _ in range(6)]
    permits, holders = 3, set()
    for _ in range(100):
        me = chance.randrange(6)
        if chance.random() < 0.1:
            permits = chance.randrange(1, 6)
            assert everybody[me].do(lambda permits=permits: sem.set_permits(permits)) == permits - len(
                holders
            )
        elif me in holders:
            everybody[me].do(sem.release)
            holders.discard(me)
        else:
            wanted = len(holders) < permits
            assert everybody[me].do(lambda: sem.acquire(blocking=False)) == wanted
            if wanted:
                holders.add(me)
        assert everybody[me].do(sem.available) == permits - len(holders)
    for me in holders:
        everybody[me].do(sem.release)


def test_a_plain_semaphore_counts(anywhere: Actors) -> None:
    """Nobody knows who has the permits, so anybody gives them back."""
    sem, one, two = anywhere.latch("PlainSemaphore"), anywhere.new(), anywhere.new()
    assert not one.do(lambda: sem.acquire(blocking=False))
    assert one.do(lambda: sem.set_permits(5))
    assert not one.do(lambda: sem.set_permits(9))
    assert one.do(lambda: sem.acquire(3))
    assert one.do(sem.acquire)
    assert not two.do(lambda: sem.acquire(2, blocking_timeout=0.05))
    assert two.do(sem.available) == 1
    waiting = two.start(lambda: sem.acquire(4))
    eventually(lambda: sem._lock._wait_queue.waiters)
    assert one.do(lambda: sem.release(2)) == 3
    assert not waiting.done()
    one.do(sem.release)
    assert waiting.result(5 * SLACK)
    assert anywhere.ask("GET", "name") == b"0"
    with pytest.raises(ValueError, match="permits must be from 1"):
        one.do(lambda: sem.release(0))
    assert repr(sem).startswith("<PlainSemaphore b'name' on ")


@pytest.mark.parametrize("seed", range(2))
def test_random_calls_of_a_plain_semaphore_as_in_a_model(actors: Actors, seed: int) -> None:
    """By four callers. Whoever gives permits back need not be the one who took them."""
    chance = random.Random(seed)
    sem, everybody = actors.latch("PlainSemaphore"), [actors.new() for _ in range(4)]
    everybody[0].do(lambda: sem.set_permits(4))
    free = 4
    for _ in range(100):
        me, count = chance.choice(everybody), chance.randrange(1, 4)
        if chance.random() < 0.5:
            wanted = count <= free
            assert me.do(lambda count=count: sem.acquire(count, blocking=False)) == wanted
            free -= count * wanted
        elif free < 10:
            free += count
            assert me.do(lambda count=count: sem.release(count)) == free
        assert me.do(sem.available) == free


@pytest.mark.timing
@pytest.mark.parametrize("then", ["silence", "reset"])
def test_a_lost_reply_costs_no_plain_permit(engine_kind: str, valkey: LocalNode, then: Any) -> None:
    with FaultProxy(valkey) as proxy:
        sem = redbolt.PlainSemaphore(proxy.url, "name", engine=engine_kind, node_timeout=BRIEF)
        sem.set_permits(5)
        assert sem.acquire()
        assert sem.release() == 5
        proxy.drop_reply(then=then)
        try:
            acquired = sem.acquire(3, blocking=False)
        except NodesUnavailable:
            acquired = False
        proxy.heal()

        def settled_permits() -> bytes | None:
            """The free permits, or None while a failed acquire is not undone yet."""
            permits: bytes = raw(valkey, "GET", "name")
            return permits if acquired or permits != b"2" else None

        assert eventually(settled_permits) == (b"2" if acquired else b"5")


def test_an_error_of_the_block_goes_before_that_of_a_plain_semaphore(
    engine_kind: str, valkey: LocalNode
) -> None:
    sem = redbolt.PlainSemaphore(valkey.url, "name", engine=engine_kind)
    sem.set_permits(1)
    with pytest.raises(KeyError) as caught, sem:
        raw(valkey, "DEL", "name")
        raw(valkey, "HSET", "name", "a", 1)
        raise KeyError
    assert "WRONGTYPE" in caught.value.__notes__[0]


def test_waiting_without_a_key_costs_little(engine_kind: str, valkey: LocalNode) -> None:
    """Nobody has said how many permits there are: that is no reason to try again and again."""
    sem = redbolt.PlainSemaphore(valkey.url, "name", engine=engine_kind)
    raw(valkey, "CONFIG", "RESETSTAT")
    assert not sem.acquire(blocking_timeout=0.5)
    stats = raw(valkey, "INFO", "commandstats")
    assert 0 < sum(row["calls"] for name, row in stats.items() if name.startswith("cmdstat_eval")) < 20


def test_permits_come_back_after_their_holders_were_evicted(actors: Actors) -> None:
    sem, one, two = actors.lock("Semaphore", permits=1), actors.new(), actors.new()
    one.do(sem.acquire)
    actors.ask("DEL", "{name}:timeout")
    with pytest.raises(LockLost):
        one.do(sem.release)
    assert (one.do(sem.available), one.do(sem.locked)) == (1, False)
    assert [actor.do(lambda: sem.acquire(blocking=False)) for actor in (one, two)] == [True, False]
    one.do(sem.release)


def test_another_limit_on_the_server_is_logged_once(actors: Actors, caplog: Any) -> None:
    actor, name = actors.new(), f"bank:{actors.api}:{actors.engine_kind}"
    for permits in (10, 2, 2):
        sem = actors.lock("Semaphore", name=name, permits=permits)
        actor.do(sem.acquire)
        actor.do(sem.release)
    [message] = [text for text in caplog.messages if name in text]
    assert "has 10 permits on the server, so permits=2 has no effect" in message


def test_an_idle_counter_expires_on_request(actors: Actors) -> None:
    sem, everybody = (
        copy.copy(actors.lock("Semaphore", permits=2, expire_idle=True)),
        [actors.new(), actors.new()],
    )
    for actor in everybody:
        actor.do(sem.acquire)
    everybody[0].do(sem.release)
    assert everybody[0].do(sem.available) == 1
    assert actors.ask("GET", "name") == b"1"
    everybody[1].do(sem.release)
    eventually(lambda: not actors.ask("KEYS", "*"))
    actor.do(lambda: sem.set_permits(1))
    actor.do(sem.acquire)
    actor.do(sem.release)
    assert actor.do(sem.available) == 1


def test_both_errors_of_a_producer_and_its_worker_name_thread_local(actors):
    semaphore, producer, worker = actors.lock("Semaphore", permits=3), actors.new(), actors.new()
    assert producer.do(semaphore.acquire)
    with pytest.raises(LockError, match=r"already holds a permit.*thread_local=False"):
        producer.do(semaphore.acquire)
    with pytest.raises(LockNotOwned, match="thread_local=False"):
        worker.do(semaphore.release)
    producer.do(semaphore.release)


def test_a_release_too_many_without_thread_local_does_not_advise_that_option(actors):
    semaphore = actors.lock("Semaphore", permits=3, thread_local=False)
    with pytest.raises(LockNotOwned, match=r"not held by this caller$"):
        actors.new().do(semaphore.release)


def test_without_thread_local_any_caller_releases_any_permit(actors):
    semaphore = actors.lock("Semaphore", permits=3, thread_local=False)
    endpoint, other_endpoint, stream = actors.new(), actors.new(), actors.new()
    assert [
        who.do(lambda: semaphore.acquire(blocking=False))
        for who in (endpoint, endpoint, other_endpoint, stream)
    ] == [True, True, True, False]
    for free in (1, 2, 3):
        stream.do(semaphore.release)
        assert stream.do(semaphore.available) == free
    with pytest.raises(redbolt.LockNotOwned):
        stream.do(semaphore.release)
