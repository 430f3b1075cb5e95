"""The warnings about a dropped replica, a slow one, and a server whose WAIT cannot be used."""

import pytest

import redbolt
from tests.support.clients import client_list, eventually
from tests.support.other_servers import kvrocks  # noqa: F401
from tests.support.replicas import (
    HIDDEN_REPLICAS,
    STATELESS_REPLICAS,
    kvrocks_replica,
    warnings_with,
    watcher_threads,
)
from tests.system.replicas.calls import LEASE, use

DROPPED = "has not confirmed for two seconds"
SLOW = "wait over 20 ms for a replica"
REFUSED = "refuses WAIT or lacks a reliable one"


def test_idle_process_warns_of_each_drop(primary, replica, lock, clock, caplog):
    use(lock)
    for drops in 1, 2:
        replica.hold()
        primary.pass_time(clock, 5)
        assert len(warnings_with(caplog, DROPPED)) == drops
        replica.resume()
        primary.pass_time(clock, 1)

    for warning in warnings_with(caplog, DROPPED):
        assert f"{primary.proxy.host}:{primary.proxy.port}" in warning
        assert "replicas=" in warning


def test_write_that_drops_a_replica_causes_one_warning(primary, replica, lock, clock, caplog):
    use(lock)
    primary.proxy.ignores_watcher = True
    replica.kill()
    with primary.on_stall(lambda: clock(2)):
        use(lock)
    use(lock)
    assert len(warnings_with(caplog, DROPPED)) == 1


def test_drop_does_not_also_warn_of_slowness(primary, replica, forced_engine, clock, background, caplog):
    """Each thread's write has taken seconds when the remaining replica's confirmation becomes enough."""

    def blocked_clients():
        return [client["id"] for client in client_list(primary.server) if "b" in client["flags"]]

    primary.add_replica()
    locks = [redbolt.Lock(primary.url, name, LEASE, node_timeout=20) for name in "abcd"]
    use(locks[0])
    replica.kill()
    primary.proxy.wait_ms = 60_000
    calls = [background.submit(use, lock) for lock in locks]
    eventually(lambda: len(blocked_clients()) == len(locks))

    primary.pass_time(clock, 4)
    assert len(warnings_with(caplog, DROPPED)) == 1
    for client in blocked_clients():
        primary.ask("CLIENT", "UNBLOCK", client)
    for call in calls:
        call.result(10)
    primary.pass_time(clock, 1)
    assert warnings_with(caplog, SLOW) == []


@pytest.mark.parametrize(("replicas", "warnings"), [(None, 1), (1, 0)])
def test_slow_replica_causes_one_warning_unless_it_is_required(
    primary, replica, new, clock, caplog, replicas, warnings
):
    lock = new("Lock", "name", LEASE, replicas=replicas, replica_timeout=10)
    primary.proxy.distance = 1
    primary.speed_up(clock, 0.3)
    for _ in range(12):  # long enough for two warnings
        use(lock)

    logged = warnings_with(caplog, SLOW)
    assert len(logged) == warnings
    assert all("replicas=" in warning for warning in logged)
    assert warnings_with(caplog, DROPPED) == []


def test_watcher_warns_once_and_ends_if_wait_is_refused(primary, lock, clock, caplog):
    """Without INFO and without a replica, no write sends a WAIT."""
    primary.proxy.scripted_info = HIDDEN_REPLICAS
    primary.proxy.wait_error = "ERR unknown command 'WAIT'"
    for _ in range(2):
        use(lock)
        eventually(lambda: warnings_with(caplog, REFUSED) and not watcher_threads())
        clock(301)
    assert len(warnings_with(caplog, REFUSED)) == 1


def assert_one_warning_of_kvrocks(lock, clock, caplog):
    for pause in 0, 10, 301:
        clock(pause)
        use(lock)
    [warning] = warnings_with(caplog, REFUSED)
    assert "Kvrocks" in warning
    assert "replicas=" in warning
    assert watcher_threads() == []


def test_replicas_without_a_state_cause_one_warning_and_no_wait(primary, replica, lock, clock, caplog):
    primary.proxy.scripted_info = STATELESS_REPLICAS
    with primary.expect_no_wait():
        assert_one_warning_of_kvrocks(lock, clock, caplog)


@pytest.fixture(scope="module")
def replicated_kvrocks(kvrocks, tmp_path_factory):  # noqa: F811
    with kvrocks_replica(kvrocks, tmp_path_factory.mktemp("replica")):
        yield kvrocks


@pytest.mark.slow
@pytest.mark.optional
def test_kvrocks_with_a_replica_causes_one_warning(replicated_kvrocks, new, clock, caplog):
    assert_one_warning_of_kvrocks(new("Lock", "name", LEASE, url=replicated_kvrocks), clock, caplog)
