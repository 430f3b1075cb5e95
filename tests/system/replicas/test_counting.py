"""Which replicas a write waits for, and how often they are counted."""

import asyncio
import socket

import pytest

import redbolt.asyncio
from redbolt._base.clock import now_ns
from tests.support.clients import eventually
from tests.support.replicas import is_count, watcher_threads
from tests.support.resp import command
from tests.system.replicas.calls import LEASE, use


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


def test_lone_server_gets_no_watcher(primary, lock, clock):
    for _ in range(3):
        use(lock)
        assert watcher_threads() == []
        clock(1.1)
    assert primary.proxy.watcher_commands == []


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
    primary.pass_time(clock, 1)
    with primary.on_stall(lambda: clock(2)):
        use(lock)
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


@pytest.mark.heavy
def test_replica_is_awaited_again_after_each_of_two_restarts(primary, replica, lock, clock):
    use(lock)
    for _ in range(2):
        replica.kill()
        with primary.on_stall(lambda: clock(2)):
            use(lock)

        replica.restart()
        primary.pass_time(clock, 2)
        with primary.expect_wait(replica):
            use(lock)


@pytest.fixture
def loading_replica(primary, replica):
    """A second replica that has received its snapshot, and has yet to confirm anything."""
    primary.ask("SET", "page", "x" * 1000)  # at a smaller offset, a healthy replica may look the same
    with socket.create_connection((primary.server.host, primary.server.port)) as link:
        link.sendall(command("REPLCONF", "capa", "eof"))
        assert link.recv(5) == b"+OK\r\n"
        link.sendall(command("PSYNC", "?", -1))
        eventually(lambda: primary.ask("INFO", "replication").get("slave1", {}).get("state") == "online")
        yield


def test_running_process_does_not_wait_for_a_loading_replica(primary, replica, lock, clock, request):
    use(lock)
    request.getfixturevalue("loading_replica")
    primary.pass_time(clock, 2)
    with primary.expect_wait(replica):
        use(lock)
    assert set(primary.proxy.waits) == {1}


def test_new_process_goes_on_without_a_loading_replica_and_without_a_stall(
    primary, replica, loading_replica, lock
):
    use(lock)
    with primary.expect_wait(replica):
        use(lock)
    assert set(primary.proxy.waits) == {1}
    assert not lock._lock_engine.replica_status().dropped_ns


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
