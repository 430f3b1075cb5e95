"""Servers that refuse WAIT or the count, and errors in place of the reply to WAIT."""

from contextlib import suppress

import pytest

import redbolt
from tests.support.replicas import warnings_with
from tests.system.replicas.calls import LEASE, module_of, use, write_in_transaction

pytestmark = pytest.mark.heavy

ERRORS = (
    "READONLY You can't write against a read only replica.",
    "OOM command not allowed when used memory > 'maxmemory'.",
    "MISCONF Errors writing to the AOF file",
    "NOPERM this user has no permissions to run the 'wait' command",
    "NOREPLICAS Not enough good replicas to write.",
    "LOADING Valkey is loading the dataset in memory",
    "BUSY Valkey is busy running a script.",
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
    "ERR WAIT cannot be used with replica instances.",
    "ERR Connection timed out",
)
each_error = pytest.mark.parametrize("error", ERRORS, ids=lambda error: "_".join(error.split()[:2]))


@pytest.mark.parametrize("refusal", ["permission", "unknown_command", "hang_up"])
def test_server_that_refuses_wait_works_with_one_warning(primary, replica, new, clock, caplog, refusal):
    primary.ask("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all")
    if refusal == "permission":
        primary.ask("ACL", "SETUSER", "app", "-wait")
    elif refusal == "unknown_command":
        primary.proxy.wait_error = "ERR unknown command 'WAIT'"
    else:
        primary.proxy.hangs_up_on_wait = True
    lock = new("Lock", "name", LEASE, url=primary.url.replace("//", "//app:secret@"))

    for pause in 0, 10, 200:
        clock(pause)
        use(lock)
    assert len(primary.proxy.waits) == 1

    clock(100)  # five minutes are over
    use(lock)
    assert len(primary.proxy.waits) == 2
    [warning] = warnings_with(caplog, "refuses WAIT")
    assert "replicas=" in warning
    assert "secret" not in warning


def test_wait_is_used_five_minutes_after_a_refusal_has_ended(primary, replica, new, clock):
    lock = new("Lock", "name", LEASE)
    primary.proxy.wait_error = "ERR unknown command 'WAIT'"
    use(lock)
    primary.proxy.wait_error = ""

    clock(301)
    with primary.expect_wait(replica):
        use(lock)


def test_server_without_replicas_gets_no_wait_and_causes_no_warning(primary, new, caplog):
    primary.proxy.hangs_up_on_wait = True
    with primary.expect_no_wait():
        use(new("Lock", "name", LEASE))
    assert warnings_with(caplog, "refuses WAIT") == []


def test_replica_is_awaited_during_and_after_a_refusal_of_the_count(primary, replica, lock, clock):
    primary.proxy.count_error = "NOPERM this user has no permissions to run the 'eval' command"
    for pause in 0, 200:
        clock(pause)
        with primary.expect_wait(replica):
            use(lock)

    primary.proxy.count_error = ""
    clock(101)
    with primary.expect_wait(replica):
        use(lock)


@each_error
@pytest.mark.parametrize("replicas", [None, 1])
def test_sale_is_not_reported_as_unchanged_if_wait_fails(primary, replica, new, clock, replicas, error):
    stock = new("Stock", replicas=replicas, replica_timeout=10, node_timeout=5)
    stock.set({"apple": 10})
    primary.proxy.wait_error = error
    primary.speed_up(clock, 3)

    try:
        with suppress(redbolt.OutcomeUnknown):  # any other error tells the caller that nothing was changed
            stock.take({"apple": 1})
    finally:
        assert stock.available("apple") == 9


@each_error
@pytest.mark.parametrize("replicas", [None, 1])
def test_commit_is_not_reported_as_unchanged_if_wait_fails(primary, replica, actors, clock, replicas, error):
    options = {"replicas": replicas, "replica_timeout": 10, "node_timeout": 5}
    lock = module_of(actors).Lock(primary.url, "name", LEASE, **options)

    def break_wait():
        primary.proxy.packets.clear()
        primary.proxy.wait_error = error
        primary.speed_up(clock, 3)

    with suppress(redbolt.ReleaseUnconfirmed):  # it says that the write was made, or may have been
        write_in_transaction(actors, lock, break_wait)
    assert primary.proxy.waits
    assert primary.ask("GET", "counter") == b"1"
