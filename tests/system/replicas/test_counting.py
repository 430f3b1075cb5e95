"""Which replicas a write waits for, and how often they are counted."""

import asyncio

import pytest

import redbolt.asyncio
from redbolt._base.clock import now_ns
from tests.support.clients import eventually
from tests.support.replicas import is_count
from tests.system.replicas.calls import LEASE


@pytest.fixture
def lock(new):
    return new("Lock", "name", LEASE)


def use(lock):
    assert lock.acquire(blocking=False)
    lock.release()


def test_count_shares_the_packet_of_a_write_and_is_repeated_once_a_second(primary, lock, clock):
    started_ns = now_ns()
    for _ in range(10):
        use(lock)
    assert 1 <= primary.proxy.counts <= 1 + (now_ns() - started_ns) // 1e9

    clock(1.1)
    primary.proxy.packets.clear()
    with primary.expect_no_wait():
        assert lock.acquire()
    [[count, write]] = primary.proxy.packets
    assert is_count(count)
    assert write[0] == b"SET"
    lock.release()


def test_wait_shares_the_packet_of_the_write_and_only_the_wait_is_repeated(primary, replica, lock):
    use(lock)
    with primary.expect_wait(replica):
        assert lock.acquire()
    first, *later = primary.proxy.packets
    assert [argv[0] for argv in first if not is_count(argv)] == [b"SET", b"WAIT"]
    assert all(packet == [[b"WAIT", b"1", b"100"]] for packet in later)
    lock.release()


def test_replica_that_joins_later_is_awaited_after_the_next_count(primary, lock, clock):
    use(lock)
    replica = primary.add_replica()
    clock(1.1)
    with primary.expect_wait(replica):
        use(lock)


def test_write_waits_for_the_slowest_replica(primary, replica, lock):
    primary.add_replica()
    with primary.expect_wait(replica):
        use(lock)
    assert set(primary.proxy.waits[1:]) == {2}  # the first only tests the command


def test_count_does_not_fall_when_a_replica_leaves_since_it_may_be_promoted(primary, replica, lock, clock):
    use(lock)
    replica.promote()
    eventually(lambda: not replica.state())
    clock(1.1)
    with primary.on_stall(lambda: clock(2)):
        use(lock)
    assert primary.proxy.counts >= 1
    with primary.expect_no_wait():
        use(lock)


def test_replica_in_full_sync_is_not_counted(primary, lock):
    primary.ask("CONFIG", "SET", "repl-diskless-sync-delay", 600)
    try:
        replica = primary.add_replica(is_awaited=False)
        eventually(lambda: replica.state().get("state") == "wait_bgsave")
        with primary.expect_no_wait():
            use(lock)
    finally:
        primary.ask("CONFIG", "SET", "repl-diskless-sync-delay", 0)


@pytest.mark.slow
def test_replica_that_is_silent_for_three_seconds_is_not_counted(primary, replica, lock):
    replica.hold()
    eventually(lambda: replica.state()["lag"] >= 3, 10)
    with primary.expect_no_wait():
        use(lock)


def test_replicas_are_counted_without_the_permission_for_info(primary, replica, new):
    primary.ask("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-info")
    lock = new("Lock", "name", LEASE, url=primary.url.replace("//", "//app:secret@"))
    with primary.expect_wait(replica):
        use(lock)
    assert primary.ask("ACL", "LOG") == []


def test_counting_pauses_for_30_seconds_after_two_stalls(primary, replica, lock, clock):
    def stall():
        replica.hold()
        with primary.on_stall(lambda: clock(2)):
            use(lock)
        replica.resume()
        eventually(lambda: replica.state()["lag"] <= 1)

    stall()
    clock(1.1)
    stall()

    clock(20)
    with primary.expect_no_wait():
        use(lock)
    assert primary.proxy.counts == 0

    clock(10)
    with primary.expect_wait(replica):
        use(lock)


def test_stalls_that_are_30_seconds_apart_do_not_pause_counting(primary, replica, lock, clock):
    for pause in 30, 1.1:
        replica.hold()
        with primary.on_stall(lambda: clock(2)):
            use(lock)
        replica.resume()
        eventually(lambda: replica.state()["lag"] <= 1)
        clock(pause)

    with primary.expect_wait(replica):
        use(lock)


def test_tasks_of_a_loop_share_their_waits(primary, replica, engine_kind):
    async def main():
        locks = [
            redbolt.asyncio.Lock(primary.url, f"name{n}", LEASE, engine=engine_kind, thread_local=False)
            for n in range(100)
        ]
        async with locks[0]:
            pass
        with primary.expect_wait(replica):
            assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
        waits = len(primary.proxy.waits)
        await asyncio.gather(*(lock.release() for lock in locks))
        await redbolt.asyncio.close()
        return waits

    primary.proxy.shortens_waits = False  # so that a slow replica cannot cause many repeats
    assert asyncio.run(main()) < 25
