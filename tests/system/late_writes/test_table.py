"""Whenever ``left()`` says t, a quorum of servers keeps the key for at least t, even after a late write."""

from contextlib import closing
from itertools import count

import pytest

from tests.system.late_writes.holder import LONG, MEDIUM, SHORT, behind_proxies, holding
from tests.system.late_writes.table import SHORTENING, cells, renewal
from tests.system.late_writes.targets import MovingSlot

ON_ONE_SERVER = ("Lock", "ReentrantLock", "FairLock", "FencedLock", "read", "write", "Semaphore")
ON_A_QUORUM = ("RedLock", "ReentrantRedLock")
PROXIES = {"one": (1, 1), "all": (3, 3), "minority": (3, 1)}  # the number of servers, and how many stall

pytestmark = pytest.mark.every_combination
_numbers = count()


def check(cell, servers, engine_kind, clock, name):
    with holding(cell.target.lock_type, servers, cell.api, engine_kind, clock, name) as holder:
        holder.acquire(renew=cell.write is renewal)
        cell.write(holder, cell.way)
        assert 0 < holder.lease.left() <= SHORT + 1

        if servers.is_minority:
            holder.lose_last_server()  # each later quorum includes the server with the late write
        cell.later(holder)
        holder.check_lease()
        if cell.write not in SHORTENING:
            assert holder.lease.left() > LONG - MEDIUM, "a write that cannot shorten the lease has capped it"


@pytest.mark.parametrize(
    "cell",
    [*cells("one", *ON_ONE_SERVER), *cells("all", *ON_A_QUORUM), *cells("minority", *ON_A_QUORUM)],
    ids=str,
)
def test_quorum_keeps_the_key_for_the_lease_after_a_late_write(valkeys, engine_kind, clock, cell):
    total, stalling = PROXIES[cell.target.servers]
    with behind_proxies(list(valkeys)[:total], stalling) as servers:
        check(cell, servers, engine_kind, clock, "{name}")


# A FairLock and a FencedLock send the same writes as a ReentrantLock.
@pytest.mark.parametrize(
    "cell", cells("cluster", "Lock", "ReentrantLock", "read", "write", "Semaphore"), ids=str
)
@pytest.mark.usefixtures("prompt_slot_renewals")
@pytest.mark.heavy
def test_moving_slot_keeps_the_key_for_the_lease_after_a_late_write(
    proxied_cluster, engine_kind, clock, cell
):
    name = f"{{moving {next(_numbers)}}}"
    with closing(MovingSlot(*proxied_cluster, name)) as servers:
        check(cell, servers, engine_kind, clock, name)


@pytest.mark.parametrize("cell", cells("sentinel", "Lock", "ReentrantLock"), ids=str)
@pytest.mark.heavy
def test_sentinel_primary_keeps_the_key_for_the_lease_after_a_late_write(
    proxied_primary, engine_kind, clock, cell
):
    check(cell, proxied_primary, engine_kind, clock, f"{{name {next(_numbers)}}}")
