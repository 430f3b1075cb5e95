"""Where the script cannot read the replicas from INFO, the watcher counts them with WAIT."""

import pytest

from tests.support.clients import eventually
from tests.support.replicas import HIDDEN_REPLICAS, warnings_with
from tests.support.script_editor import FORBIDDEN_INFO
from tests.system.replicas.calls import LEASE, use


@pytest.fixture(params=["no_info", "no_scripts", "no_info_in_scripts", "hidden"])
def lock(request, primary, new):
    """A lock whose engine cannot read the replicas, for each cause."""
    primary.ask("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all")
    match request.param:
        case "no_info":
            primary.ask("ACL", "SETUSER", "app", "-@dangerous")
        case "no_scripts":
            primary.proxy.count_error = "NOPERM this user has no permissions to run the 'eval' command"
        case "no_info_in_scripts":
            primary.proxy.scripted_info = FORBIDDEN_INFO
        case "hidden":
            primary.proxy.scripted_info = HIDDEN_REPLICAS
    return new("Lock", "name", LEASE, url=primary.url.replace("//", "//app:secret@"))


def test_first_and_later_writes_wait_for_the_replica(primary, replica, lock, clock):
    for _ in range(2):
        with primary.expect_wait(replica):
            use(lock)
        primary.pass_time(clock, 3)


def test_server_without_replicas_causes_no_stall_and_no_warning(primary, lock, clock, caplog):
    use(lock)
    for pause in 0, 301:  # after five minutes, the script is tried again
        clock(pause)
        primary.pass_time(clock, 1)
        with primary.expect_no_wait():
            use(lock)
    assert not lock._lock_engine.replica_status().dropped_ns
    assert warnings_with(caplog, "replica") == []


def test_idle_process_counts_a_new_replica(primary, lock, clock):
    use(lock)
    replica = primary.add_replica()
    primary.pass_time(clock, 2)
    replica.promote()
    eventually(lambda: not replica.state())

    with primary.on_stall(lambda: clock(2)):
        use(lock)


def test_idle_process_drops_a_hung_replica_and_counts_it_again_later(primary, replica, lock, clock):
    use(lock)
    primary.pass_time(clock, 1)
    replica.hold()
    primary.pass_time(clock, 4)
    with primary.expect_no_wait():
        use(lock)

    replica.resume()
    primary.pass_time(clock, 2)
    with primary.expect_wait(replica):
        use(lock)
