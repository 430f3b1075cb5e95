"""The watcher does not disturb a program whose credentials change."""

from contextlib import suppress

import pytest

from redbolt._base.clock import now_ns
from tests.support.clients import eventually
from tests.support.replicas import watcher_threads, watchers_sleep
from tests.support.timing_checks import TimingFailure
from tests.system.replicas.calls import LEASE, use
from tests.system.replicas.harmless.watched import only_threads, only_with_info

CONNECTED_ENGINES = 32  # the idle ones that a process keeps for a minute
LASTING_ENGINES = 3  # those that it keeps after that


def use_new_users(watched, new, count):
    for number in range(count):
        use(new("Lock", "name", LEASE, url=watched.add_user(f"app{number}")))


@only_with_info
@pytest.mark.slow
def test_user_for_each_request_leaves_a_bounded_number_of_watchers(watched, new):
    use_new_users(watched, new, CONNECTED_ENGINES + 8)
    eventually(lambda: len(watcher_threads()) <= CONNECTED_ENGINES + 1)


@only_with_info
@pytest.mark.slow
def test_watchers_do_not_keep_idle_engines_connected(watched, new, clock):
    def is_evicted():
        clock(1)
        users = {each["user"] for each in watched.connections()}
        return len(users) <= LASTING_ENGINES and len(watcher_threads()) <= LASTING_ENGINES

    use_new_users(watched, new, LASTING_ENGINES + 2)
    clock(55)
    eventually(is_evicted)
    assert len(watcher_threads()) <= LASTING_ENGINES


def failed_logins(primary):
    return sum(entry["count"] for entry in primary.ask("ACL LOG") if entry["reason"] == "auth")


@only_threads
@pytest.mark.slow
def test_watcher_of_a_revoked_user_stops_logging_in_and_ends(primary, watched, lock, clock, caplog):
    def has_ended():
        eventually(watchers_sleep)
        clock(1)
        return not watcher_threads()

    primary.pass_time(clock, 1)
    primary.ask("ACL", "LOG", "RESET")
    primary.ask("ACL", "DELUSER", "app")
    revoked_ns = now_ns()
    eventually(has_ended, 20)

    # If it ended at once, each write would start another watcher, with another login.
    assert 60 <= (now_ns() - revoked_ns) / 1e9 < 300
    assert failed_logins(primary) <= 2  # one for each connection
    assert caplog.messages == []


@only_threads
def test_logged_in_connection_survives_a_pause_of_the_server(primary, watched, lock, clock):
    primary.pass_time(clock, 2)
    watched.change_password()
    watched.pause_in_query()
    clock(5)
    with suppress(TimingFailure):  # a watcher that gives up does so within 50 ms
        eventually(watchers_sleep, 0.2)
    primary.server.resume()
    eventually(watchers_sleep)
    use(lock)


@only_threads
@only_with_info
def test_call_during_a_query_works_although_no_new_login_does(primary, watched, lock, background, clock):
    primary.pass_time(clock, 1)
    watched.change_password()
    watched.pause_in_query()
    primary.proxy.packets.clear()
    accepted = len(primary.proxy.accepted)

    call = background.submit(use, lock)
    eventually(
        lambda: primary.proxy.commands or len(primary.proxy.accepted) > accepted, what="the call begins"
    )
    primary.server.resume()
    call.result()
