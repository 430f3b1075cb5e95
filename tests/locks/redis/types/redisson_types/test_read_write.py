"""ReadWriteLock admits many readers or one writer, using the layout of Redisson's RReadWriteLock."""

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
from tests.support.timing_checks import timing_check

READER = re.compile(rb"[0-9a-f-]{36}@[\w.-]+/\d+:\d+")
WRITER = re.compile(rb"[0-9a-f-]{36}@[\w.-]+/\d+:\d+:write")
REDISSON_OWNER = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"


def can_acquire(actor: Actor, lock: object) -> bool:
    """Return whether a non-blocking acquire succeeds, and release the lock if it does."""

    def call() -> object:
        return lock.acquire(blocking=False)  # type: ignore[attr-defined]

    granted: bool = actor.do(call)
    if granted:
        actor.do(lock.release)  # type: ignore[attr-defined]
    return granted


def test_read_write_lock_uses_redissons_key_layout(any_server_actors: Actors) -> None:
    lock, one, two = any_server_actors.lock("ReadWriteLock"), any_server_actors.new(), any_server_actors.new()
    one.do(lock.read.acquire)
    two.do(lock.read.acquire)
    fields = any_server_actors.ask("HGETALL", "name")
    assert fields.pop(b"mode") == b"read"
    assert list(fields.values()) == [b"1", b"1"]
    assert all(READER.fullmatch(owner) for owner in fields)
    for owner in fields:
        assert 9000 < any_server_actors.ask("PTTL", b"{name}:" + owner + b":rwlock_timeout:1") <= 10_000
    assert 9000 < any_server_actors.ask("PTTL", "name") <= 10_000
    one.do(lock.read.release)
    two.do(lock.read.release)
    any_server_actors.free()
    one.do(lock.write.acquire)
    fields = any_server_actors.ask("HGETALL", "name")
    assert fields.pop(b"mode") == b"write"
    [(owner, count)] = fields.items()
    assert WRITER.fullmatch(owner)
    assert count == b"1"
    one.do(lock.write.release)
    any_server_actors.free()


def test_read_write_lock_admits_many_readers_or_one_writer(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    other = actors.lock("ReadWriteLock")
    assert one.do(lock.read.acquire)
    assert can_acquire(two, other.read)
    assert not can_acquire(two, other.write)
    assert one.do(other.write.locked)
    assert not one.do(other.read.locked)
    one.do(lock.read.release)
    assert one.do(lock.write.acquire)
    assert not can_acquire(two, other.read)
    assert not can_acquire(two, other.write)
    assert one.do(other.read.locked)
    with pytest.raises(LockNotOwned):
        two.do(lock.write.release)
    one.do(lock.write.release)
    assert can_acquire(two, other.write)
    actors.free()


def test_read_and_write_locks_are_reentrant(actors: Actors) -> None:
    """Re-entry also works through another lock object. Each hold restarts the lease."""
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
        assert not can_acquire(another, lock.write)
        actor.do(again.release)
        assert actor.do(lambda side=side: side.hold_count) == 0
        actors.free()


def test_writer_can_downgrade_to_a_read_lock(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    waiting = two.start(lock.read.acquire) if one.do(lock.write.acquire) else None
    assert waiting is not None
    assert one.do(lock.read.acquire)
    assert not waiting.done()
    one.do(lock.write.release)
    assert waiting.result(5 * SLACK)
    assert one.do(lambda: lock.read.held)
    assert not can_acquire(two, actors.lock("ReadWriteLock").write)
    one.do(lock.read.release)
    two.do(lock.read.release)
    assert can_acquire(one, lock.write)
    actors.free()


def test_reader_cannot_upgrade_to_a_write_lock(actors: Actors) -> None:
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
def test_name_with_read_or_write_suffix_is_a_separate_lock(actors: Actors, side: str) -> None:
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
    assert all(one.result(5 * SLACK) for one in entering)  # no reader has released yet
    assert len(actors.ask("HGETALL", "name")) == 1 + len(readers)
    for reader in readers:
        reader.do(lock.read.release)
    actors.free()


def test_waiting_writer_takes_priority_over_later_readers(actors: Actors) -> None:
    """The readers' holds overlap, so without writer priority the lock would never be free."""
    lock, other = actors.lock("ReadWriteLock"), actors.lock("ReadWriteLock")
    readers, writer = [actors.new() for _ in range(2)], actors.new()
    readers[0].do(lock.read.acquire)
    writing = writer.start(other.write.acquire)
    deadline = time.monotonic() + 10 * SLACK
    current = 0
    while not writing.done() and time.monotonic() < deadline:
        late = readers[1 - current].start(lambda: lock.read.acquire(blocking_timeout=0.3))
        wait([writing, late], timeout=0.3 * SLACK)
        readers[current].do(lambda current=current: lock.read.release() if lock.read.held else None)
        late.result(5 * SLACK)
        current = 1 - current
    assert writing.result(0)
    assert actors.ask("EXISTS", "redbolt_writer_waits:{name}") == 0
    writer.do(other.write.release)
    assert can_acquire(readers[0], lock.read) or readers[0].do(lock.read.release) is None


@pytest.mark.slow
def test_timed_out_writer_no_longer_blocks_readers(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    one.do(lock.read.acquire)
    assert not two.do(lambda: lock.write.acquire(blocking_timeout=0.2))
    assert two.do(lambda: lock.read.acquire(blocking_timeout=5 * SLACK))
    one.do(lock.read.release)
    two.do(lock.read.release)


@pytest.mark.timing
@pytest.mark.slow
def test_read_and_write_leases_are_renewed(actors: Actors) -> None:
    """Renewal continues while another reader's lease expires."""
    lock, one, two = actors.lock("ReadWriteLock", 0.6 * SLACK, renew=True), actors.new(), actors.new()
    short = actors.lock("ReadWriteLock", 0.3 * SLACK)
    two.do(short.read.acquire)
    for side in (lock.read, lock.write):
        one.do(side.acquire)
        renewal = one.do(lambda side=side: side.lease.renewal)
        eventually(lambda renewal=renewal: renewal.renewed >= 3, 10)
        with timing_check(LockLost):
            assert one.do(side.owned)
            one.do(side.release)
    assert not two.do(lambda: short.read.held)
    actors.free()


def test_key_ttl_follows_the_longest_reader_lease(actors: Actors) -> None:
    """A Redisson reader holds the lock twice. Another reader is dead, and its leases have expired."""
    actors.ask("HSET", "name", "mode", "read", REDISSON_OWNER, 2, "dead:1", 1)
    actors.ask("SET", f"{{name}}:{REDISSON_OWNER}:rwlock_timeout:1", 1, "PX", 20_000)
    actors.ask("SET", f"{{name}}:{REDISSON_OWNER}:rwlock_timeout:2", 1, "PX", 30_000)
    actors.ask("PEXPIRE", "name", 30_000)
    lock, actor = actors.lock("ReadWriteLock", 60), actors.new()
    actor.do(lock.read.acquire)
    assert actors.ask("PTTL", "name") > 50_000
    actor.do(lock.read.release)
    assert 20_000 < actors.ask("PTTL", "name") <= 30_000
    assert actors.ask("HGETALL", "name") == {b"mode": b"read", REDISSON_OWNER.encode(): b"2"}


def test_last_live_reader_removes_dead_readers_on_release(any_server_actors: Actors) -> None:
    """Dead readers are removed even if the server's clock advanced while the script set the live reader's
    lease.
    """
    lock, actor = any_server_actors.lock("ReadWriteLock", 60), any_server_actors.new()
    any_server_actors.ask("HSET", "name", "mode", "read", "dead:1", 1)
    any_server_actors.ask("PEXPIRE", "name", 1000)
    actor.do(lock.read.acquire)
    any_server_actors.ask(
        "EVAL", "redis.call('PEXPIRE', KEYS[1], redis.call('PTTL', KEYS[1]) + 2)", 1, "name"
    )
    actor.do(lock.read.release)
    assert any_server_actors.ask("EXISTS", "name") == 0


def test_downgrade_shortens_the_key_ttl_to_the_read_lease(actors: Actors) -> None:
    """The longer write lease no longer applies."""
    writing, reading, actor = actors.lock("ReadWriteLock", 600), actors.lock("ReadWriteLock"), actors.new()
    actor.do(writing.write.acquire)
    actor.do(reading.read.acquire)
    assert actors.ask("PTTL", "name") > 500_000
    actor.do(writing.write.release)
    assert 9000 < actors.ask("PTTL", "name") <= 10_000
    actor.do(reading.read.release)
    actors.free()


def test_write_lock_is_force_unlocked_only_through_the_write_side(actors: Actors) -> None:
    lock, one, two = actors.lock("ReadWriteLock"), actors.new(), actors.new()
    assert not two.do(lock.write.force_unlock)
    one.do(lock.write.acquire)
    assert not two.do(lock.read.force_unlock)
    assert two.do(lock.write.force_unlock)
    assert can_acquire(two, lock.write)
    with pytest.raises(LockLost):
        one.do(lock.write.release)


def test_read_write_lock_refuses_foreign_keys_transactions_and_fencing(actors: Actors) -> None:
    """Neither a key of another type nor another kind of lock is changed."""
    lock, actor = actors.lock("ReadWriteLock"), actors.new()
    for command in (("SET", "name", "x"), ("HSET", "name", REDISSON_OWNER, 1)):
        actors.ask(*command)
        assert not can_acquire(actor, lock.read)
        assert not can_acquire(actor, lock.write)
        assert actors.ask("DEL", "name") == 1
    with pytest.raises(TypeError, match="has no transactions"):
        lock.write.transaction("stock")
    with pytest.raises(ValueError, match="fence=True is for"):
        actors.lock("ReadWriteLock", fence=True)
    assert repr(lock).startswith("<ReadWriteLock b'name' on ")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_read_write_lock_calls_match_a_model(actors: Actors, seed: int) -> None:
    """Four callers make non-blocking calls. After each call, the holders must match a simple model."""
    rng = random.Random(seed)
    lock = actors.lock("ReadWriteLock")
    callers = [actors.new() for _ in range(4)]
    reads, writes = [0] * 4, [0] * 4
    for _ in range(120):
        me = rng.randrange(4)
        side, hold_counts, action = rng.choice(
            [(lock.read, reads, "acquire"), (lock.write, writes, "acquire"), (lock.read, reads, "release"),
             (lock.write, writes, "release")]
        )  # fmt: skip
        others_read = any(count for who, count in enumerate(reads) if who != me)
        others_write = any(count for who, count in enumerate(writes) if who != me)
        if action == "acquire":
            free = not others_write and (side is lock.read or not others_read)
            should_acquire = hold_counts[me] > 0 or (
                free and (side is lock.read or writes[me] > 0 or reads[me] == 0)
            )
            assert callers[me].do(lambda side=side: side.acquire(blocking=False)) == should_acquire
            hold_counts[me] += should_acquire
        elif hold_counts[me]:
            callers[me].do(side.release)
            hold_counts[me] -= 1
        else:
            with pytest.raises(LockNotOwned):
                callers[me].do(side.release)
        fields = actors.ask("HGETALL", "name") if any(reads) or any(writes) else {}
        assert len(fields) == (1 if fields else 0) + sum(map(bool, reads)) + sum(map(bool, writes))
    for me, actor in enumerate(callers):
        for side, counts in ((lock.read, reads), (lock.write, writes)):
            for _ in range(counts[me]):
                actor.do(side.release)
    actors.free()


def test_threads_and_tasks_exclude_one_another(engine_kind: str, actors: Actors) -> None:
    threads = redbolt.ReadWriteLock(actors.server.url, "name", 10, engine=engine_kind)
    lock, actor = actors.lock("ReadWriteLock"), actors.new()
    with threads.read:
        assert can_acquire(actor, lock.read)
        assert not can_acquire(actor, lock.write)
    with threads.write:
        assert not can_acquire(actor, lock.read)


def test_write_lease_can_be_handed_over_to_another_caller(actors: Actors) -> None:
    """The caller that adopts the write lock may also acquire the read lock."""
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


def test_unpickled_read_write_lock_can_be_acquired(actors: Actors) -> None:
    lock = pickle.loads(pickle.dumps(actors.lock("ReadWriteLock")))
    actor = actors.new()
    assert actor.do(lock.write.acquire)
    actor.do(lock.write.release)


def test_error_for_release_by_another_caller_suggests_hand_over_not_thread_local(actors):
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
