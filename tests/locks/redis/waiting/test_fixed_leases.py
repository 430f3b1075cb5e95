"""A hand-off always replaces a lease that is not renewed, however recently it was granted."""

from __future__ import annotations

import pytest

from tests.support.clients import eventually
from tests.support.deployments import Deployment
from tests.support.monitor import Monitor
from tests.support.waiters import HeldSection, Holder, Waiters, assert_no_keys_left, write_commands


def hand_off_after(
    deployment: Deployment, waiters: Waiters, clock, after: float
) -> tuple[Holder, HeldSection, int]:
    """Release after ``after`` seconds. Return the old holder, the new holder and the number of writes."""
    section, holder = HeldSection(), Holder(deployment.lock(timeout=100))
    waiters.join(0, inside=section)
    eventually(lambda: waiters.queue.waiters[0].listener is not None)
    clock(after)
    with Monitor(deployment.servers[0]) as monitor:
        holder.start_release().result()
        section.inside()
        return holder, section, len(write_commands(monitor.seen()))


@pytest.mark.parametrize("age", [0, 1.5])
def test_hand_off_replaces_a_fixed_lease_with_a_new_one(deployment: Deployment, clock, age) -> None:
    waiters = Waiters(lambda: deployment.lock(timeout=100))
    holder, section, written = hand_off_after(deployment, waiters, clock, age)
    lease = section.inside()
    assert written
    assert lease.value != holder.token
    assert lease._ttl_set_ns > holder.lease._ttl_set_ns
    section.leave()
    assert waiters.end() == [True]
    assert_no_keys_left(deployment.servers)
