"""The watcher does not disturb a program whose credentials change."""

import pytest

from tests.support.clients import eventually
from tests.system.replicas.calls import LEASE
from tests.system.replicas.harmless.watched import only_with_info, use, watcher_threads

CONNECTED_ENGINES = 32  # the idle ones that a process keeps for a minute
LASTING_ENGINES = 3  # those that it keeps after that


def use_new_users(watched, new, count):
    for number in range(count):
        use(new("Lock", "name", LEASE, url=watched.add_user(f"app{number}")))


@pytest.mark.slow
def test_user_for_each_request_leaves_a_bounded_number_of_watchers(watched, new):
    use_new_users(watched, new, CONNECTED_ENGINES + 8)
    eventually(lambda: len(watcher_threads()) <= CONNECTED_ENGINES + 1)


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


def test_watcher_of_a_revoked_user_ends_without_a_warning(primary, watched, lock, clock, caplog):
    def has_ended():
        clock(0.1)
        return not watcher_threads()

    primary.ask("ACL", "DELUSER", "app")
    eventually(has_ended)
    assert caplog.messages == []


def test_logged_in_connection_survives_a_query_that_times_out(primary, watched, lock, clock):
    def attempts():
        return len(primary.proxy.accepted) + watched.queries()

    watched.let_watcher_ask()
    watched.change_password()
    watched.pause_in_query()
    before = attempts()
    clock(5)
    eventually(lambda: attempts() > before, what="the watcher tries again")

    primary.server.resume()
    use(lock)


@only_with_info
def test_call_during_a_query_needs_no_new_login(primary, watched, lock, background):
    watched.let_watcher_ask(1)
    watched.change_password()
    watched.pause_in_query()
    primary.proxy.packets.clear()

    call = background.submit(use, lock)
    eventually(lambda: primary.proxy.commands, what="the call sends its first command")
    primary.server.resume()
    call.result()
