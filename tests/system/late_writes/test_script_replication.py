"""Scripts that keep a longer TTL also work on a server that replicates whole scripts.

Only Redis 5 and 6 can do so. ``make test-redis-6`` runs these tests on such a server.
"""

import pytest

from tests.support.clients import raw
from tests.system.late_writes.holder import MEDIUM, SHORT, behind_proxies, holding

SETTING = "lua-replicate-commands"


@pytest.fixture
def servers(valkey):
    """A server that replicates whole scripts, if it has the setting."""
    before = raw(valkey, "CONFIG", "GET", SETTING)[1:]
    if before:
        raw(valkey, "CONFIG", "SET", SETTING, "no")
    with behind_proxies([valkey], 0) as servers:
        yield servers
    if before:
        raw(valkey, "CONFIG", "SET", SETTING, *before)


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_extension_works_without_effects_replication(servers, lock_type, api, engine_kind, clock):
    with holding(lock_type, servers, api, engine_kind, clock) as holder:
        holder.acquire()
        assert holder.do(lambda: holder.lock.extend(MEDIUM))
        assert holder.lease.left() > MEDIUM
        holder.check_lease()


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_renewal_works_without_effects_replication(servers, valkey, lock_type, api, engine_kind, clock):
    with holding(lock_type, servers, api, engine_kind, clock) as holder:
        holder.acquire(renew=True)
        raw(valkey, "EXPIRE", holder.name, SHORT // 4)
        holder.renew()
        assert raw(valkey, "TTL", holder.name) > SHORT / 2


def test_nested_acquire_works_without_effects_replication(servers, api, engine_kind, clock):
    with holding("ReentrantLock", servers, api, engine_kind, clock) as holder:
        holder.acquire()
        holder.enter(timeout=MEDIUM)
        assert holder.lease.left() > SHORT
        holder.check_lease()
