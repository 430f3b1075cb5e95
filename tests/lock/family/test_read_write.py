"""ReadWriteLock: many read or one writes, on the data of Redisson's RReadWriteLock."""

from __future__ import annotations

import pickle
import random
import re
import time
from concurrent.futures import wait

import pytest

import redbolt
from redbolt import LockError, LockLost, LockNotOwned
from tests.support.actors import Actor, Actors
from tests.support.clients import SLACK, eventually
from tests.support.time_checks import check_of_time

READER = re.compile(rb"[0-9a-f-]{36}@[\w.-]+/\d+:\d+")
WRITER = re.compile(rb"[0-9a-f-]{36}@[\w.-]+/\d+:\d+:write")
JAVA = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"


def try_once(actor: Actor, lock: object) -> bool:
    """Whether the lock is granted at once; it is released again."""

    def call() -> object:
        return lock.acquire(blocking=False)  # type: ignore[attr-defined]

    granted: bool = actor.do(call)
    if granted:
        actor.do(lock.release)  # type: ignore[attr-defined]
    return granted


def test_the_data_is_that_of_redisson(anywhere: Actors) -> None:
    lock, one, two = anywhere.lock("ReadWriteLock"), anywhere.new(), anywhere.new()
    one.do(lock.read.acquire)
    two.do(lock.read.acquire)
    fields = anywhere.ask("HGETALL", "name")
    assert fields.pop(b"mode") == b"read"
    assert list(fields.values()) == [b"1", b"1"]
    assert all(READER.fullmatch(owner) for owner in fields)
    for owner in fields:
        assert 9000 < anywhere.ask("PTTL", b"{name}:" + owner + b":rwlock_timeout:1") <= 10_000
    assert 9000 < anywhere.ask("PTTL", "name") <= 10_000
    one.do(lock.read.release)
    two.do(lock.read.release)
    anywhere.free()
    one.do(lock.write.acquire)
    fields = anywhere.ask("HGETALL", "name")
    assert fields.pop(b"mode") == b"write"
    [(owner, count)] = fields.items()
    assert WRITER.fullmatch(owner)
    assert count == b"1"
    one.do(lock.write.release)
    anywhere.free()


def test_many_read_or_one_writes(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    other = actors.lock("ReadWriteLock")
    assert one.do(lock.read.acquire)
    assert try_once(two, other.read)
    assert not try_once(two, other.write)
    assert one.do(other.write.locked)
    assert not one.do(other.read.locked)
    one.do(lock.read.release)
    assert one.do(lock.write.acquire)
    assert not try_once(two, other.read)
    assert not try_once(two, other.write)
    assert one.do(other.read.locked)
    with pytest.raises(LockNotOwned):
        two.do(lock.write.release)
    one.do(lock.write.release)
    assert try_once(two, other.write)
    actors.free()


def test_it_can_be_acquired_again(actors: Actors) -> None:
    """Also through another object. Each hold restarts the lease."""
    lock, other, actor, another = (
        *(actors.lock("ReadWriteLock") for _ in range(2)),
        actors.new(),
        actors.new(),
    )
    for side, again in ((lock.read, other.read), (lock.write, other.write)):
        assert actor.do(side.acquire)
        actors.ask("PEXPIRE", "name", 5000)
        assert actor.do(again.acquire)
        assert actor.do(lambda side=side: side.hold_count) == 2
        assert actors.ask("PTTL", "name") > 9000
        actor.do(side.release)
        assert not try_once(another, lock.write)
        actor.do(again.release)
        assert actor.do(lambda side=side: side.hold_count) == 0
        actors.free()


def test_who_writes_may_read_and_goes_on_reading(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    waiting = two.start(lock.read.acquire) if one.do(lock.write.acquire) else None
    assert waiting is not None
    assert one.do(lock.read.acquire)
    assert not waiting.done()
    one.do(lock.write.release)
    assert waiting.result(5 * SLACK)
    assert one.do(lambda: lock.read.held)
    assert not try_once(two, actors.lock("ReadWriteLock").write)
    one.do(lock.read.release)
    two.do(lock.read.release)
    assert try_once(one, lock.write)
    actors.free()


def test_who_reads_cannot_begin_to_write(actors: Actors) -> None:
    lock, actor = actors.lock("ReadWriteLock"), actors.new()
    actor.do(lock.read.acquire)
    assert not actor.do(lambda: lock.write.acquire(blocking=False))
    started = time.monotonic()
    for timeout in (None, 60):
        with pytest.raises(LockError, match=r"caller already holds .* for reading.*Release the read lock"):
            actor.do(lambda timeout=timeout: lock.write.acquire(blocking_timeout=timeout))
    assert time.monotonic() - started < 5 * SLACK
    actor.do(lock.read.release)
    actors.free()


@pytest.mark.parametrize("side", ["read", "write"])
def test_a_name_that_ends_with_that_of_a_side_is_another_lock(actors: Actors, side: str) -> None:
    lock, actor = getattr(actors.lock("ReadWriteLock"), side), actors.new()
    other = actors.lock("ReentrantLock", name=f"name{side}")
    actor.do(lock.acquire)
    assert not actor.do(lambda: other.held)
    assert actor.do(other.acquire)
    actor.do(lock.release)
    assert actors.ask("EXISTS", "name") == 0
    assert actor.do(lambda: other.held)
    actor.do(other.release)


def test_waiting_readers_enter_together(actors: Actors) -> None:
    lock, writer, readers = (
        actors.lock("ReadWriteLock", None),
        actors.new(),
        [actors.new() for _ in range(12)],
    )
    writer.do(lock.write.acquire)
    entering = [reader.start(lock.read.acquire) for reader in readers]
    eventually(lambda: len(lock.read._wait_queue.waiters) == len(readers))
    writer.do(lock.write.release)
    assert all(one.result(5 * SLACK) for one in entering)  # none has released
    assert len(actors.ask("HGETALL", "name")) == 1 + len(readers)
    for reader in readers:
        reader.do(lock.read.release)
    actors.free()


def test_a_writer_that_waits_goes_before_later_readers(actors: Actors) -> None:
    """Readers come and go all the time, so the lock is never free by itself."""
    lock, other = actors.lock("ReadWriteLock"), actors.lock("ReadWriteLock")
    readers, writer = [actors.new() for _ in range(2)], actors.new()
    readers[0].do(lock.read.acquire)
    writing = writer.start(other.write.acquire)
    deadline = time.monotonic() + 10 * SLACK
    turn = 0
    while not writing.done() and time.monotonic() < deadline:
        late = readers[1 - turn].start(lambda: lock.read.acquire(blocking_timeout=0.3))
        wait([writing, late], timeout=0.3 * SLACK)
        readers[turn].do(lambda turn=turn: lock.read.release() if lock.read.held else None)
        late.result(5 * SLACK)
        turn = 1 - turn
    assert writing.result(0)
    assert actors.ask("EXISTS", "redbolt_writer_waits:{name}") == 0
    writer.do(other.write.release)
    assert try_once(readers[0], lock.read) or readers[0].do(lock.read.release) is None


@pytest.mark.slow
def test_a_writer_that_gives_up_lets_readers_in(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    one.do(lock.read.acquire)
    assert not two.do(lambda: lock.write.acquire(blocking_timeout=0.2))
    assert two.do(lambda: lock.read.acquire(blocking_timeout=5 * SLACK))
    one.do(lock.read.release)
    two.do(lock.read.release)


@pytest.mark.timing
@pytest.mark.slow
def test_both_sides_are_renewed(actors: Actors) -> None:
    """Also while another reader's lease ends."""
    lock, one, two = actors.lock("ReadWriteLock", 0.6 * SLACK, renew=True), actors.new(), actors.new()
    short = actors.lock("ReadWriteLock", 0.3 * SLACK)
    two.do(short.read.acquire)
    for side in (lock.read, lock.write):
        one.do(side.acquire)
        renewal = one.do(lambda side=side: side.lease.renewal)
        eventually(lambda renewal=renewal: renewal.renewed >= 3, 10)
        with check_of_time(LockLost):
            assert one.do(side.owned)
            one.do(side.release)
    assert not two.do(lambda: short.read.held)
    actors.free()


def test_the_lock_lives_as_long_as_the_longest_reader(actors: Actors) -> None:
    """A reader of Redisson holds it twice. Another one is dead: its leases have ended."""
    actors.ask("HSET", "name", "mode", "read", JAVA, 2, "dead:1", 1)
    actors.ask("SET", f"{{name}}:{JAVA}:rwlock_timeout:1", 1, "PX", 20_000)
    actors.ask("SET", f"{{name}}:{JAVA}:rwlock_timeout:2", 1, "PX", 30_000)
    actors.ask("PEXPIRE", "name", 30_000)
    lock, actor = actors.lock("ReadWriteLock", 60), actors.new()
    actor.do(lock.read.acquire)
    assert actors.ask("PTTL", "name") > 50_000
    actor.do(lock.read.release)
    assert 20_000 < actors.ask("PTTL", "name") <= 30_000
    assert actors.ask("HGETALL", "name") == {b"mode": b"read", JAVA.encode(): b"2"}


def test_the_last_living_reader_takes_a_dead_one_along(anywhere: Actors) -> None:
    """Also if the clock of the server went on while the script set its lease."""
    lock, actor = anywhere.lock("ReadWriteLock", 60), anywhere.new()
    anywhere.ask("HSET", "name", "mode", "read", "dead:1", 1)
    anywhere.ask("PEXPIRE", "name", 1000)
    actor.do(lock.read.acquire)
    anywhere.ask("EVAL", "redis.call('PEXPIRE', KEYS[1], redis.call('PTTL', KEYS[1]) + 2)", 1, "name")
    actor.do(lock.read.release)
    assert anywhere.ask("EXISTS", "name") == 0


def test_who_goes_on_reading_keeps_the_lock_for_his_own_lease(actors: Actors) -> None:
    """And not for that of the write lock."""
    writing, reading, actor = actors.lock("ReadWriteLock", 600), actors.lock("ReadWriteLock"), actors.new()
    actor.do(writing.write.acquire)
    actor.do(reading.read.acquire)
    assert actors.ask("PTTL", "name") > 500_000
    actor.do(writing.write.release)
    assert 9000 < actors.ask("PTTL", "name") <= 10_000
    actor.do(reading.read.release)
    actors.free()


def test_force_unlock(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    assert not two.do(lock.write.force_unlock)
    one.do(lock.write.acquire)
    assert not two.do(lock.read.force_unlock)
    assert two.do(lock.write.force_unlock)
    assert try_once(two, lock.write)
    with pytest.raises(LockLost):
        one.do(lock.write.release)


def test_other_keys_and_calls(actors: Actors) -> None:
    """Neither a key of another type nor another kind of lock is changed."""
    lock, actor = actors.lock("ReadWriteLock"), actors.new()
    for command in (("SET", "name", "x"), ("HSET", "name", JAVA, 1)):
        actors.ask(*command)
        assert not try_once(actor, lock.read)
        assert not try_once(actor, lock.write)
        assert actors.ask("DEL", "name") == 1
    with pytest.raises(TypeError, match="has no transactions"):
        lock.write.transaction("stock")
    with pytest.raises(ValueError, match="fence=True is for"):
        actors.lock("ReadWriteLock", fence=True)
    assert repr(lock).startswith("<ReadWriteLock b'name' on ")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_calls_as_in_a_model(actors: Actors, seed: int) -> None:
    """Calls that do not wait, by four holders: who holds what is always as a simple model says."""
    chance = random.Random(seed)
    lock = actors.lock("ReadWriteLock")
    everybody = [actors.new() for _ in range(4)]
    reads, writes = [0] * 4, [0] * 4
    for _ in range(120):
        me = chance.randrange(4)
        side, mine, act = chance.choice(
            [(lock.read, reads, "acquire"), (lock.write, writes, "acquire"), (lock.read, reads, "release"),
             (lock.write, writes, "release")]
        )  # fmt: skip
        others_read = any(count for who, count in enumerate(reads) if who != me)
        others_write = any(count for who, count in enumerate(writes) if who != me)
        if act == "acquire":
            free = not others_write and (side is lock.read or not others_read)
            wanted = mine[me] > 0 or (free and (side is lock.read or writes[me] > 0 or reads[me] == 0))
            assert everybody[me].do(lambda side=side: side.acquire(blocking=False)) == wanted
            mine[me] += wanted
        elif mine[me]:
            everybody[me].do(side.release)
            mine[me] -= 1
        else:
            with pytest.raises(LockNotOwned):
                everybody[me].do(side.release)
        fields = actors.ask("HGETALL", "name") if any(reads) or any(writes) else {}
        assert len(fields) == (1 if fields else 0) + sum(map(bool, reads)) + sum(map(bool, writes))
    for me, actor in enumerate(everybody):
        for side, counts in ((lock.read, reads), (lock.write, writes)):
            for _ in range(counts[me]):
                actor.do(side.release)
    actors.free()


def test_threads_and_tasks_exclude_one_another(engine_kind: str, actors: Actors) -> None:
    threads = redbolt.ReadWriteLock(actors.server.url, "name", 10, engine=engine_kind)
    lock, actor = actors.lock("ReadWriteLock"), actors.new()
    with threads.read:
        assert try_once(actor, lock.read)
        assert not try_once(actor, lock.write)
    with threads.write:
        assert not try_once(actor, lock.read)


def test_a_lease_goes_to_another_holder(actors: Actors) -> None:
    """Who gets the write lock may read as well."""
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    one.do(lock.write.acquire)
    lease = one.do(lambda: lock.write.lease)
    one.do(lease.hand_over)
    two.do(lambda: lock.write.adopt(lease))
    assert not one.do(lambda: lock.read.acquire(blocking=False))
    assert two.do(lock.read.acquire)
    two.do(lock.read.release)
    two.do(lock.write.release)
    actors.free()


def test_copies(actors: Actors) -> None:
    lock = pickle.loads(pickle.dumps(actors.lock("ReadWriteLock")))
    actor = actors.new()
    assert actor.do(lock.write.acquire)
    actor.do(lock.write.release)


def test_a_release_by_another_caller_advises_only_the_hand_over_which_works(actors):
    lock, writer, other = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    assert writer.do(lock.write.acquire)
    for side in lock.read, lock.write:
        with pytest.raises(LockNotOwned) as caught:
            other.do(side.release)
        assert "thread_local" not in str(caught.value)
    assert "hand_over()" in str(caught.value)

    lease = writer.do(lambda: lock.write.lease)
    writer.do(lease.hand_over)
    other.do(lambda: lock.write.adopt(lease))
    other.do(lock.write.release)
    assert not other.do(lock.write.locked)
