"""The faults, each as a context manager that takes the servers."""

from contextlib import contextmanager
from functools import partial

from tests.compat.differential.servers import execute, execute_ok
from tests.support.clients import Client, eventually
from tests.support.proxy import FaultProxy
from tests.support.resp import OK


def _disconnect(servers):
    servers.proxy.refuse()
    servers.proxy.reset_connections()


@contextmanager
def _override_config(servers, name, value, default):
    with Client(servers.primary) as client:
        assert client.ask("CONFIG", "SET", name, value) == OK
        yield
        assert client.ask("CONFIG", "SET", name, default) == OK


@contextmanager
def restart(servers, keeps_data):
    _disconnect(servers)
    if not keeps_data:
        execute_ok(servers.primary, "FLUSHALL")
    eventually(lambda: execute(servers.primary, "SAVE") == OK)  # SAVE fails during a replica sync
    servers.primary.kill()
    yield
    servers.primary.start(empty=False)
    eventually(servers.is_ready, 20)
    servers.proxy.clear_faults()


@contextmanager
def reset(servers):
    servers.proxy.reset_connections()
    yield


@contextmanager
def lost_reply(servers, then):
    servers.proxy.drop_reply(then=then)
    yield


@contextmanager
def stall(servers):
    servers.primary.pause()
    yield
    servers.primary.resume()
    execute(servers.primary, "PING")  # the server has now executed its pending commands


@contextmanager
def silence(servers):
    servers.proxy.blackhole()
    yield
    servers.proxy.clear_faults()


@contextmanager
def silent_loss(servers):
    servers.proxy.blackhole_open_connections()
    yield


@contextmanager
def read_only(servers):
    with FaultProxy(servers.standby) as unreachable:
        unreachable.blackhole()
        execute_ok(servers.primary, "REPLICAOF", unreachable.host, unreachable.port)
        yield
        execute_ok(servers.primary, "REPLICAOF", "NO", "ONE")


@contextmanager
def script_flush(servers):
    execute_ok(servers.primary, "SCRIPT", "FLUSH")
    yield


@contextmanager
def max_clients(servers, resets):
    with _override_config(servers, "maxclients", 1, 500):
        if resets:
            servers.proxy.reset_connections()
        yield


@contextmanager
def failover(servers):
    _disconnect(servers)
    yield
    servers.fail_over()


FAULTS = {
    "restart": partial(restart, keeps_data=True),
    "empty_restart": partial(restart, keeps_data=False),
    "reset": reset,
    "reset_reply": partial(lost_reply, then="reset"),
    "lost_reply": partial(lost_reply, then="silence"),
    "stall": stall,
    "silence": silence,
    "silent_loss": silent_loss,
    "read_only": read_only,
    "full": partial(_override_config, name="maxmemory", value=1, default=0),
    "script_flush": script_flush,
    "max_clients": partial(max_clients, resets=False),
    "reset_at_max_clients": partial(max_clients, resets=True),
    "failover": failover,
}
SILENT_FAULTS = ("lost_reply", "stall", "silence", "silent_loss")
"""Faults that a client detects only through its timeout."""
LOST_REPLY_FAULTS = ("reset_reply", "lost_reply", "stall")
"""Faults in which the server executes a command, but its reply does not arrive."""
