"""A lease that is not renewed is exchanged at each hand-off, however young it is."""

from __future__ import annotations

import pytest

from tests.support.clients import eventually
from tests.support.monitor import Monitor
from tests.support.waiters import Holder, Stay, Waiters, nothing_left, writes
from tests.support.waiting import Deployment


def handed_off(deployment: Deployment, line: Waiters, clock, after: float) -> tuple[Holder, Stay, int]:
    """A holder that has released after so many seconds, the next one, and the number of writes."""
    stay, holder = Stay(), Holder(deployment.lock(timeout=100))
    line.join(0, inside=stay)
    eventually(lambda: line.queue.waiters[0].listener is not None)
    clock(after)
    with Monitor(deployment.servers[0]) as monitor:
        holder.let_go().result()
        stay.inside()
        return holder, stay, len(writes(monitor.seen()))


@pytest.mark.parametrize("age", [0, 1.5])
def test_it_is_exchanged_for_one_of_full_length(deployment: Deployment, clock, age) -> None:
    line = Waiters(lambda: deployment.lock(timeout=100))
    holder, stay, written = handed_off(deployment, line, clock, age)
    lease = stay.inside()
    assert written
    assert lease.value != holder.token
    assert lease.started_ns > holder.lease.started_ns
    stay.leave()
    assert line.end() == [True]
    nothing_left(deployment.servers)
