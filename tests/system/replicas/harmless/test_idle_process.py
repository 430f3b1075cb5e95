"""What happens to an idle process, or to its server, does not disturb its next call."""

import pytest

import redbolt
from tests.support.client_limit import client_limit
from tests.support.clients import eventually
from tests.system.replicas.calls import LEASE
from tests.system.replicas.harmless.watched import (
    is_query,
    only_with_info,
    only_without_info,
    use,
    watcher_threads,
)

# The first INFO after a pause of the primary, which has yet to read the replica's confirmations.
WITH_STALE_LAG = b"""
local server = redis
local redis = {
  acl_check_cmd = server.acl_check_cmd,
  pcall = function(...) return (server.pcall(...):gsub('lag=%d+', 'lag=3')) end,
}
"""


def test_watcher_needs_at_most_one_more_connection(watched, lock):
    watched.let_watcher_ask()
    assert len(watched.connections()) <= 2


def test_close_ends_the_watcher_and_its_connections(watched, lock):
    watched.next_query()
    redbolt.close()
    eventually(lambda: not watcher_threads() and not watched.connections())


def test_watcher_ends_in_a_process_that_has_stopped_locking(watched, lock, clock):
    watched.next_query()
    clock(601)
    eventually(lambda: not watcher_threads())
    use(lock)


def test_call_works_at_once_after_the_process_was_frozen_in_a_query(primary, watched, lock, clock, caplog):
    watched.pause_in_query()
    clock(10)
    primary.server.resume()
    use(lock)
    assert caplog.messages == []


@only_without_info
def test_call_works_at_once_after_a_restart_that_the_watcher_has_met(primary, watched, lock, clock, caplog):
    watched.let_watcher_ask()
    primary.server.kill()
    for _ in range(4):  # more failures than the watcher accepts from a proxy
        before = len(primary.proxy.accepted)
        clock(1)
        eventually(lambda before=before: len(primary.proxy.accepted) > before)

    primary.server.start()
    watched.add_user("app")
    with lock:
        assert not any("WAIT" in message for message in caplog.messages)


@only_with_info
def test_pause_of_the_primary_does_not_drop_its_healthy_replica(primary, watched, lock, clock, caplog):
    def pause_once(argv):
        if is_query(argv):
            primary.proxy.on_command = lambda argv: None
            clock(2.5)
            argv[1] = WITH_STALE_LAG + argv[1]

    watched.let_watcher_ask(2)
    primary.proxy.on_command = pause_once
    watched.let_watcher_ask(2)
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
    eventually(lambda: any(argv[0] == b"PUBLISH" for argv in primary.proxy.commands))
    [prober] = eventually(lambda: [each["id"] for each in watched.connections() if "b" in each["flags"]])

    assert lock.acquire(blocking=False)
    assert prober not in [each["id"] for each in watched.connections() if each["cmd"] == "set"]
    lock.release()
