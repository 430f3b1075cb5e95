"""The watcher keeps the count up to date while the process does not write."""

import asyncio
import os

import pytest

from tests.support.clients import eventually
from tests.support.processes import no_asan
from tests.system.replicas.calls import LEASE, module_of, use


@pytest.mark.parametrize("fault", ["kill", "hold"])
def test_idle_process_drops_a_replica_without_a_stall_of_its_own(primary, replica, lock, clock, fault):
    use(lock)
    getattr(replica, fault)()
    primary.pass_time(clock, 5)
    with primary.expect_no_wait():
        use(lock)


def test_idle_process_keeps_a_healthy_replica(primary, replica, lock, clock):
    use(lock)
    primary.pass_time(clock, 5)
    with primary.expect_wait(replica):
        use(lock)


def test_idle_process_counts_a_new_replica(primary, replica, lock, clock):
    """The replica leaves before the write, as in a failover, so the write could not count it by itself."""
    use(lock)
    added = primary.add_replica()
    primary.pass_time(clock, 2)
    added.promote()
    eventually(lambda: not added.state())

    with primary.on_stall(lambda: clock(2)):
        use(lock)
    assert primary.proxy.waits[0] == 2


def test_writes_leave_the_counting_to_the_watcher(primary, replica, lock, clock):
    use(lock)
    primary.proxy.packets.clear()
    for _ in range(4):
        primary.pass_time(clock, 1)
        use(lock)
    assert primary.proxy.counts == 0


def test_writes_count_by_themselves_if_the_watcher_is_late(primary, replica, lock, clock):
    use(lock)
    primary.proxy.ignores_watcher = True
    added = primary.add_replica()
    clock(3.1)
    eventually(lambda: primary.proxy.watcher_commands)

    with primary.expect_wait(added):
        use(lock)
    assert primary.proxy.counts == 1


@no_asan
@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # the proxies have threads
def test_forked_child_does_not_wait_for_a_replica_that_only_its_parent_has_seen(
    primary, replica, lock, actors
):
    async def use_in_task(lock):
        async with lock:
            pass

    use(lock)
    replica.kill()
    inherited = module_of(actors).Lock(primary.url, "child", LEASE, node_timeout=20)
    with primary.expect_no_wait():
        child = os.fork()
        if not child:
            try:
                if actors.api == "threads":
                    use(inherited)
                else:
                    asyncio.run(use_in_task(inherited))
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
