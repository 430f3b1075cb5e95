"""A renewed RedLock keeps its holder while the servers restart empty, one after another."""

import pytest

import redbolt
from tests.locks.redis.types.redlock.test_zones import keys_on
from tests.support.actors import each_api
from tests.support.clients import eventually, urls_of


@each_api
@pytest.mark.parametrize("lock_type", ["RedLock", "ReentrantRedLock"])
def test_rolling_restart_between_two_regular_renewals_keeps_the_holder(actors, valkeys, clock, lock_type):
    def is_on_all_servers():
        clock(0.25)
        return keys_on(servers) == [1, 1, 1]

    servers = list(valkeys)[:3]
    holder = actors.lock_on(
        urls_of(servers), timeout=86_400, lock_type=lock_type, renew=True, node_timeout=600
    )
    assert holder.acquire()
    eventually(is_on_all_servers)

    for server in servers:
        server.kill()
        server.start(empty=True)
        eventually(is_on_all_servers)

    rival = redbolt.RedLock(urls_of(servers), "name", engine=actors.engine_kind)
    assert not rival.acquire(blocking=False)
    assert holder.owned()
    holder.release()
