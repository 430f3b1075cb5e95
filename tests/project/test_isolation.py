"""The fixtures keep one test's traffic and server state from reaching the next test."""

import redbolt
from redbolt._engine import engine_for
from tests.support.clients import Client, agents, client_list, eventually, raw
from tests.support.isolation import SharedServers, no_leaks
from tests.support.processes import needs_proc
from tests.support.resp import command


def test_pending_undos_do_not_reach_a_later_test(engine_kind, proxy, valkey):
    engine = engine_for((redbolt.Node.from_url(proxy.url),), engine_kind)
    proxy.refuse()
    with no_leaks(SharedServers()):
        engine.undo(b"name", b"token", 1)
    proxy.accept()

    raw(valkey, "SET", "name", "token")
    with no_leaks(SharedServers()), redbolt.Lock(valkey.url, "other", engine=engine_kind):
        pass
    assert raw(valkey, "EXISTS", "name")
    assert proxy.connections == 0


@needs_proc
def test_watchdog_of_an_earlier_test_is_stopped_before_the_next(engine_kind, valkey):
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind)
    assert lock.acquire()
    eventually(lambda: agents(engine_kind))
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
