"""Semaphore leases its permits, using the layout of Redisson's RPermitExpirableSemaphore."""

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
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.proxy import FaultProxy


def test_semaphore_admits_one_holder_per_permit(any_server_actors: Actors) -> None:
    sem, callers = any_server_actors.lock("Semaphore", permits=3), [any_server_actors.new() for _ in range(5)]
    assert callers[0].do(sem.available) == 3
    assert [actor.do(lambda: sem.acquire(blocking=False)) for actor in callers] == [True] * 3 + [False] * 2
    assert callers[0].do(sem.available) == 0
    assert callers[0].do(sem.locked)
    ids = {callers[who].do(lambda: sem.lease.token) for who in range(3)}
    members = any_server_actors.ask("ZRANGE", "{name}:timeout", 0, -1)
    assert {member.hex().encode() for member in members} == ids
    waiting = callers[3].start(sem.acquire)
    callers[0].do(sem.release)
    assert waiting.result(5 * SLACK)
    with pytest.raises(LockNotOwned):
        callers[0].do(sem.release)
    for who in (1, 2, 3):
        callers[who].do(sem.release)
    assert any_server_actors.ask("GET", "name") == b"3"
    assert any_server_actors.ask("EXISTS", "{name}:timeout") == 0


def test_permit_becomes_available_when_its_lease_expires(actors: Actors) -> None:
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


def test_only_set_permits_changes_the_permit_count(actors: Actors) -> None:
    """The first count stored on the server applies, regardless of the ``permits`` of other objects."""
    sem, callers = actors.lock("Semaphore", permits=2), [actors.new() for _ in range(4)]
    callers[0].do(sem.acquire)
    other = actors.lock("Semaphore", permits=50)
    assert callers[1].do(other.available) == 1
    assert callers[1].do(lambda: other.set_permits(4)) == 3
    assert all(actor.do(lambda: sem.acquire(blocking=False)) for actor in callers[1:])
    assert callers[0].do(lambda: sem.set_permits(1)) == -3
    for actor in callers:
        actor.do(sem.release)
    assert callers[0].do(sem.available) == 1


def test_set_permits_notifies_redisson_only_if_permits_are_free(engine_kind: str, valkey: LocalNode) -> None:
    """Redisson wakes as many waiters as the message says, and fails on a negative number."""
    sem, other = (redbolt.Semaphore(valkey.url, "name", 2, 10, engine=engine_kind) for _ in range(2))
    with Redis.from_url(valkey.url) as client, client.pubsub() as channel, sem, other:
        channel.subscribe("redisson_sc:{name}")
        assert [sem.set_permits(permits) for permits in (1, 2, 5)] == [-1, 0, 3]
        messages = (channel.get_message(timeout=5 * SLACK) for _ in range(2))
        assert [message["data"] for message in messages] == [1, b"3"]


def test_release_notifies_redisson_only_if_permits_are_free(engine_kind: str, valkey: LocalNode) -> None:
    """The permit count may have been lowered below the number of held permits."""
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


def test_held_permits_still_count_after_the_counter_key_is_deleted(actors: Actors) -> None:
    sem, callers = actors.lock("Semaphore", permits=3), [actors.new() for _ in range(4)]
    for who in (0, 1):
        callers[who].do(sem.acquire)
    actors.ask("DEL", "name")
    assert callers[0].do(sem.available) == 1
    callers[0].do(sem.release)
    assert actors.ask("EXISTS", "name") == 0
    assert [callers[who].do(lambda: sem.acquire(blocking=False)) for who in (0, 2, 3)] == [
        True,
        True,
        False,
    ]
    for who in (0, 1, 2):
        callers[who].do(sem.release)
    assert callers[0].do(sem.available) == 3


def test_permits_expire_together_with_the_counter_key(actors: Actors) -> None:
    """Redisson's trySetPermits can give the counter a TTL. The next semaphore with the same name has its own
    permit count.
    """
    actors.ask("SET", "name", 2, "PX", 60_000)
    sem, one = actors.lock("Semaphore", 600, permits=9), actors.new()
    one.do(sem.acquire)
    assert 50_000 < actors.ask("PTTL", "{name}:timeout") <= 60_000
    actors.ask("DEL", "name")  # the TTL also survives if only the counter is deleted or evicted
    two = actors.new()
    two.do(sem.acquire)
    assert 50_000 < actors.ask("PTTL", "name") <= 60_000


def test_duplicate_token_is_refused_without_leaking_a_permit(actors: Actors) -> None:
    sem, one, two = actors.lock("Semaphore", permits=3), actors.new(), actors.new()
    assert one.do(lambda: sem.acquire(token="ab" * 16))
    assert not two.do(lambda: sem.acquire(token="ab" * 16, blocking=False))
    one.do(sem.release)
    assert one.do(sem.available) == 3


def test_semaphore_cannot_be_used_while_a_lock_holds_its_key(actors: Actors) -> None:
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


def test_caller_holds_at_most_one_permit_per_semaphore_object(actors: Actors) -> None:
    sem, actor = actors.lock("Semaphore", permits=2), actors.new()
    actor.do(sem.acquire)
    assert not actor.do(lambda: sem.acquire(blocking=False))
    with pytest.raises(LockError, match="create another semaphore object"):
        actor.do(sem.acquire)
    other = copy.copy(actors.lock("Semaphore", permits=2))
    assert actor.do(other.acquire)
    actor.do(other.release)
    actor.do(sem.release)


def test_semaphore_rejects_invalid_permits_transactions_and_keys_of_another_type(actors: Actors) -> None:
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
def test_random_semaphore_calls_match_a_model(actors: Actors, seed: int) -> None:
    """Six callers compete for initially three permits, and the permit count changes at random."""
    rng = random.Random(seed)
    sem, callers = actors.lock("Semaphore", permits=3), [actors.new() for _ in range(6)]
    permits, holders = 3, set()
    for _ in range(100):
        me = rng.randrange(6)
        if rng.random() < 0.1:
            permits = rng.randrange(1, 6)
            assert callers[me].do(lambda permits=permits: sem.set_permits(permits)) == permits - len(holders)
        elif me in holders:
            callers[me].do(sem.release)
            holders.discard(me)
        else:
            should_acquire = len(holders) < permits
            assert callers[me].do(lambda: sem.acquire(blocking=False)) == should_acquire
            if should_acquire:
                holders.add(me)
        assert callers[me].do(sem.available) == permits - len(holders)
    for me in holders:
        callers[me].do(sem.release)


def test_plain_semaphore_counts_acquired_and_released_permits(any_server_actors: Actors) -> None:
    """Plain permits have no owner, so any caller can release them."""
    sem, one, two = (
        any_server_actors.latch("PlainSemaphore"),
        any_server_actors.new(),
        any_server_actors.new(),
    )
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
    assert any_server_actors.ask("GET", "name") == b"0"
    with pytest.raises(ValueError, match="permits must be from 1"):
        one.do(lambda: sem.release(0))
    assert repr(sem).startswith("<PlainSemaphore b'name' on ")


@pytest.mark.parametrize("seed", range(2))
def test_random_plain_semaphore_calls_match_a_model(actors: Actors, seed: int) -> None:
    """There are four callers. A caller may release permits that another caller acquired."""
    rng = random.Random(seed)
    sem, callers = actors.latch("PlainSemaphore"), [actors.new() for _ in range(4)]
    callers[0].do(lambda: sem.set_permits(4))
    free = 4
    for _ in range(100):
        me, count = rng.choice(callers), rng.randrange(1, 4)
        if rng.random() < 0.5:
            should_acquire = count <= free
            assert me.do(lambda count=count: sem.acquire(count, blocking=False)) == should_acquire
            free -= count * should_acquire
        elif free < 10:
            free += count
            assert me.do(lambda count=count: sem.release(count)) == free
        assert me.do(sem.available) == free


@pytest.mark.timing
@pytest.mark.parametrize("then", ["silence", "reset"])
def test_lost_reply_leaks_no_plain_semaphore_permits(engine_kind: str, valkey: LocalNode, then: Any) -> None:
    with FaultProxy(valkey) as proxy:
        sem = redbolt.PlainSemaphore(proxy.url, "name", engine=engine_kind, node_timeout=SHORT_NODE_TIMEOUT)
        sem.set_permits(5)
        assert sem.acquire()
        assert sem.release() == 5
        proxy.drop_reply(then=then)
        try:
            acquired = sem.acquire(3, blocking=False)
        except NodesUnavailable:
            acquired = False
        proxy.clear_faults()

        def settled_permits() -> bytes | None:
            """The free permits, or None while a failed acquire is not undone yet."""
            permits: bytes = raw(valkey, "GET", "name")
            return permits if acquired or permits != b"2" else None

        assert eventually(settled_permits) == (b"2" if acquired else b"5")


def test_body_exception_takes_precedence_over_a_plain_semaphore_release_error(
    engine_kind: str, valkey: LocalNode
) -> None:
    sem = redbolt.PlainSemaphore(valkey.url, "name", engine=engine_kind)
    sem.set_permits(1)
    with pytest.raises(KeyError) as caught, sem:
        raw(valkey, "DEL", "name")
        raw(valkey, "HSET", "name", "a", 1)
        raise KeyError
    assert "WRONGTYPE" in caught.value.__notes__[0]


def test_waiting_for_an_uninitialized_plain_semaphore_sends_few_commands(
    engine_kind: str, valkey: LocalNode
) -> None:
    """The permit count was never set. The missing key must not cause a busy retry loop."""
    sem = redbolt.PlainSemaphore(valkey.url, "name", engine=engine_kind)
    raw(valkey, "CONFIG", "RESETSTAT")
    assert not sem.acquire(blocking_timeout=0.5)
    stats = raw(valkey, "INFO", "commandstats")
    assert 0 < sum(row["calls"] for name, row in stats.items() if name.startswith("cmdstat_eval")) < 20


def test_permits_are_recovered_after_the_holder_set_is_evicted(actors: Actors) -> None:
    sem, one, two = actors.lock("Semaphore", permits=1), actors.new(), actors.new()
    one.do(sem.acquire)
    actors.ask("DEL", "{name}:timeout")
    with pytest.raises(LockLost):
        one.do(sem.release)
    assert (one.do(sem.available), one.do(sem.locked)) == (1, False)
    assert [actor.do(lambda: sem.acquire(blocking=False)) for actor in (one, two)] == [True, False]
    one.do(sem.release)


def test_permit_count_mismatch_with_the_server_is_logged_once(actors: Actors, caplog: Any) -> None:
    actor, name = actors.new(), f"bank:{actors.api}:{actors.engine_kind}"
    for permits in (10, 2, 2):
        sem = actors.lock("Semaphore", name=name, permits=permits)
        actor.do(sem.acquire)
        actor.do(sem.release)
    [message] = [text for text in caplog.messages if name in text]
    assert "has 10 permits on the server, so permits=2 has no effect" in message


def test_expire_idle_removes_the_counter_after_the_last_release(actors: Actors) -> None:
    sem, callers = (
        copy.copy(actors.lock("Semaphore", permits=2, expire_idle=True)),
        [actors.new(), actors.new()],
    )
    for actor in callers:
        actor.do(sem.acquire)
    callers[0].do(sem.release)
    assert callers[0].do(sem.available) == 1
    assert actors.ask("GET", "name") == b"1"
    callers[1].do(sem.release)
    eventually(lambda: not actors.ask("KEYS", "*"))
    actor.do(lambda: sem.set_permits(1))
    actor.do(sem.acquire)
    actor.do(sem.release)
    assert actor.do(sem.available) == 1


def test_errors_for_second_acquire_and_release_by_another_caller_suggest_thread_local(actors):
    semaphore, producer, worker = actors.lock("Semaphore", permits=3), actors.new(), actors.new()
    assert producer.do(semaphore.acquire)
    with pytest.raises(LockError, match=r"already holds a permit.*thread_local=False"):
        producer.do(semaphore.acquire)
    with pytest.raises(LockNotOwned, match="thread_local=False"):
        worker.do(semaphore.release)
    producer.do(semaphore.release)


def test_extra_release_error_omits_the_thread_local_hint_if_already_disabled(actors):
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
