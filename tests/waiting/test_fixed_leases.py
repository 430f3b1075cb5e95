"""A lease that is not renewed is exchanged at each hand-off, however young it is."""

from __future__ import annotations

import pytest

from tests.support.clients import eventually
from tests.support.deployments import Deployment
from tests.support.monitor import Monitor
from tests.support.waiters import HeldSection, Holder, Waiters, assert_no_keys_left, write_commands


def handed_off(
    deployment: Deployment, waiters: Waiters, clock, after: float
) -> tuple[Holder, HeldSection, int]:
    """A holder that has released after so many seconds, the next one, and the number of writes."""
    stay, holder = HeldSection(), Holder(deployment.lock(timeout=100))
    waiters.join(0, inside=stay)
    eventually(lambda: waiters.queue.waiters[0].listener is not None)
    clock(after)
    with Monitor(deployment.servers[0]) as monitor:
        holder.start_release().result()
        stay.inside()
        return holder, stay, len(write_commands(monitor.seen()))


@pytest.mark.parametrize("age", [0, 1.5])
def test_it_is_exchanged_for_one_of_full_length(deployment: Deployment, clock, age) -> None:
    waiters = Waiters(lambda: deployment.lock(timeout=100))
    holder, stay, written = handed_off(deployment, waiters, clock, age)
    lease = stay.inside()
    assert written
    assert lease.value != holder.token
    assert lease.started_ns > holder.lease.started_ns
    stay.leave()
    assert waiters.end() == [True]
    assert_no_keys_left(deployment.servers)
