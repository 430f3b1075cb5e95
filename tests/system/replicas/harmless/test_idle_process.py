"""What happens to an idle process, or to its server, does not disturb its next call."""

import pytest

import redbolt
from tests.support.client_limit import client_limit
from tests.support.clients import eventually
from tests.support.replicas import watcher_threads
from tests.system.replicas.calls import LEASE, use
from tests.system.replicas.harmless.watched import only_threads, only_with_info, only_without_info

STALE_LAG = "(info:gsub('lag=%d+', 'lag=3'))"
"""The first INFO after a pause of the primary, which has yet to read the replica's confirmations."""


def test_watcher_needs_at_most_one_more_connection(primary, watched, lock, clock):
    primary.pass_time(clock, 3)
    assert len(watched.connections()) <= 2


@only_threads
def test_close_ends_the_watcher_and_its_connections(primary, watched, lock, clock):
    primary.pass_time(clock, 1)
    redbolt.close()
    eventually(lambda: not watcher_threads() and not watched.connections())


@only_threads
def test_watcher_ends_in_a_process_that_has_stopped_locking(primary, watched, lock, clock):
    primary.pass_time(clock, 1)
    clock(601)
    eventually(lambda: not watcher_threads())
    use(lock)


@only_threads
def test_call_works_at_once_after_the_process_was_frozen_in_a_query(primary, watched, lock, clock, caplog):
    watched.pause_in_query()
    clock(10)
    primary.server.resume()
    use(lock)
    assert caplog.messages == []


@only_without_info
def test_call_works_at_once_after_a_restart_that_the_watcher_has_met(primary, watched, lock, clock, caplog):
    primary.pass_time(clock, 3)
    primary.server.kill()
    for _ in range(4):  # more failures than the watcher accepts from a proxy
        before = len(primary.proxy.accepted)
        clock(1)
        eventually(lambda before=before: len(primary.proxy.accepted) > before)

    primary.server.start()
    watched.add_user("app")
    with lock:
        assert not any("WAIT" in message for message in caplog.messages)


@only_threads
@only_with_info
def test_pause_of_the_primary_does_not_drop_its_healthy_replica(primary, watched, lock, clock, caplog):
    def pause(argv):
        primary.proxy.on_watcher_command = recover
        primary.proxy.scripted_info = STALE_LAG
        clock(2.5)

    def recover(argv):
        primary.proxy.scripted_info = ""

    primary.pass_time(clock, 2)
    primary.proxy.on_watcher_command = pause
    primary.pass_time(clock, 2)
    assert caplog.messages == []


def test_calls_go_on_if_the_server_has_no_room_for_the_watcher(primary, watched, lock, clock, caplog):
    with client_limit(primary.server.url):
        for _ in range(5):
            clock(1)
            with lock:
                pass
    assert not any("refuses WAIT" in message for message in caplog.messages)


@only_without_info
@pytest.mark.slow
def test_call_does_not_queue_behind_the_wait_of_the_watcher(primary, watched, new):
    primary.proxy.shortens_waits = False
    lock = new("Lock", "name", LEASE, url=watched.url)
    use(lock)
    eventually(lambda: any(argv[0] == b"PUBLISH" for argv in primary.proxy.watcher_commands))
    [prober] = eventually(lambda: [each["id"] for each in watched.connections() if "b" in each["flags"]])

    assert lock.acquire(blocking=False)
    assert prober not in [each["id"] for each in watched.connections() if each["cmd"] == "set"]
    lock.release()
