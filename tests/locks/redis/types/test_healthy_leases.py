"""A lease keeps its length on busy or restarted servers, behind a strict proxy, and after a failover."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.locks.redis.types.test_token_not_found import demoted
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.stalling_proxy import StallingProxy, error_command
from tests.system.late_writes.holder import NODE_TIMEOUT, PATIENCE, SHORT, behind_proxies, holding

CAP_WARNING = "is valid for only"


class RestartingProxy(StallingProxy):
    """Acts as a server that restarts with its data."""

    is_loading = False

    def restart(self):
        """Close all connections, and answer each command with LOADING until ``is_loading`` is cleared."""
        with self._lock:
            self.is_loading = True
            for end in self._ends:
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

    def _edit(self, client, argv):
        if self.is_loading:
            return error_command("LOADING Valkey is loading the dataset in memory")
        return super()._edit(client, argv)


class KeyCheckingProxy(StallingProxy):
    """Refuses a script that names a key in any other way than ``KEYS[n]``."""

    def _edit(self, client, argv):
        if argv[0] == b"EVAL":
            keys = re.findall(rb"redis\.p?call\('(?!publish|spublish)\w+', *([^,)]+)", argv[1])
            if not all(re.fullmatch(rb"KEYS\[\d+\]", key) for key in keys):
                return error_command("ERR bad lua script for redis cluster, keys must be in the KEYS array")
        return super()._edit(client, argv)


@pytest.mark.heavy
@each_api
def test_redlocks_that_many_callers_shorten_on_healthy_servers_get_no_cap(valkeys, proxy, actors, caplog):
    proxy.delay(0.005, 0.005)  # writes to this server queue up behind those of other callers
    urls = [proxy.url, valkeys[1].url, valkeys[2].url]

    def least_left_after_extensions(number):
        lock = actors.lock_on(urls, f"job:{number}", 60, renew=True, max_hold=120, node_timeout=NODE_TIMEOUT)
        lefts = []
        with lock:
            for _ in range(10):
                lock.extend(600)
                lefts.append(lock.left())
                for _ in range(number % 3):  # work of different lengths, so that the callers get out of step
                    raw(valkeys[3], "PING")
                lock.reacquire()
        return min(lefts)

    with ThreadPoolExecutor(8) as pool:
        assert min(pool.map(least_left_after_extensions, range(32))) > 500
    assert CAP_WARNING not in caplog.text


@pytest.mark.parametrize("lock_type", ["RedLock", "ReentrantRedLock"])
def test_redlock_that_is_shortened_during_a_rolling_restart_gets_no_cap(
    valkeys, lock_type, api, engine_kind, clock, caplog
):
    with (
        behind_proxies(list(valkeys)[:3], 0, RestartingProxy) as servers,
        holding(lock_type, servers, api, engine_kind, clock) as holder,
    ):
        holder.acquire()
        for proxy in servers.proxies:
            proxy.restart()
            for seconds in 100, SHORT, 100, SHORT:
                holder.extend(seconds, replace_ttl=True)
            holder.settle()
            proxy.is_loading = False
            clock(5)  # ends the pause before the next connection attempt

        holder.extend(SHORT, replace_ttl=True)
        assert holder.lease.left() > 500
        holder.check_lease()
    assert CAP_WARNING not in caplog.text


def test_reentrant_lock_is_renewed_behind_a_proxy_that_checks_script_keys(valkey, api, engine_kind, clock):
    with (
        behind_proxies([valkey], 0, KeyCheckingProxy) as servers,
        holding("ReentrantLock", servers, api, engine_kind, clock) as holder,
    ):
        holder.acquire(renew=True)
        raw(valkey, "EXPIRE", holder.name, 100)
        holder.renew()
        assert raw(valkey, "TTL", holder.name) > 500

        holder.enter()
        holder.extend(SHORT)
        holder.check_lease()


@pytest.mark.parametrize(
    "lock_type", ["Lock", "ReentrantLock", "FairLock", "FencedLock", "read", "write", "Semaphore"]
)
def test_renewal_that_reaches_a_demoted_primary_reconnects_and_keeps_the_lease(
    valkeys, lock_type, api, engine_kind, clock
):
    old, new = valkeys[0], valkeys[1]
    with (
        behind_proxies([old], 0) as servers,
        holding(lock_type, servers, api, engine_kind, clock) as holder,
    ):
        holder.acquire(timeout=60, renew=True)
        holder.renew()  # the watchdog now has a connection to the old primary
        holder.settle()
        raw(old, "MIGRATE", new.host, new.port, "", 0, 5000, "KEYS", *raw(old, "KEYS", "*"))
        servers.proxies[0].target = new

        def has_renewed_or_lost():
            if "errorstat_READONLY" in raw(old, "INFO", "errorstats"):
                clock(0.1)  # shortens the pause before the next attempt
            return not 0 < holder.lease.left() < 45

        with demoted(old):
            clock(25)
            eventually(has_renewed_or_lost, PATIENCE)
            assert holder.lease.held
            assert "errorstat_READONLY" in raw(old, "INFO", "errorstats")
            assert "cmdstat_eval" in raw(new, "INFO", "commandstats")
