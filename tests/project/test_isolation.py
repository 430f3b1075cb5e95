"""The fixtures keep one test's traffic and server state from reaching the next test."""

import pytest

import redbolt
from tests.support.clients import Client, client_list, eventually, raw, watchdog_thread_ids
from tests.support.isolation import SharedServers, no_leaks
from tests.support.processes import needs_proc
from tests.support.resp import command


def test_pending_undos_do_not_reach_a_later_test(engine_kind, proxy, valkey):
    lock = redbolt.Lock(proxy.url, "name", 600, engine=engine_kind)
    with no_leaks(SharedServers()):
        assert lock.acquire()
        proxy.refuse()
        proxy.reset_connections()
        with pytest.raises(redbolt.ReleaseUnconfirmed):
            lock.release()
    proxy.accept()

    with no_leaks(SharedServers()), redbolt.Lock(valkey.url, "other", engine=engine_kind):
        pass
    assert raw(valkey, "EXISTS", "name")


@needs_proc
def test_watchdog_of_an_earlier_test_is_stopped_before_the_next(engine_kind, valkey):
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind)
    assert lock.acquire()
    eventually(lambda: watchdog_thread_ids(engine_kind))
    with no_leaks(SharedServers()):
        eventually(lambda: len(client_list(valkey)) == 1)


def test_shared_server_has_no_clients_users_or_statistics_of_earlier_tests(valkey):
    raw(valkey, "ACL", "SETUSER", "ann")
    with Client(valkey) as earlier:
        earlier.socket.sendall(command("BLPOP", "list", 0) + command("SET", "name", "late"))
        eventually(lambda: raw(valkey, "INFO", "clients")["blocked_clients"])
        SharedServers().use([valkey])
        assert earlier.read() == b""

    assert "cmdstat_blpop" not in raw(valkey, "INFO", "commandstats")
    assert raw(valkey, "ACL", "USERS") == [b"default"]
