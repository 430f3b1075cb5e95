"""Shared by the tests of leases of tasks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

from redbolt import Lease
from tests.support.clients import raw
from tests.support.event_loops import soon
from tests.support.renewing import age
from tests.support.tasks import Tasks, lease_of
from tests.support.waiting import NAME

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
RAN_OUT = "it ran out"
DUE = 10.1
"""Seconds after which a lease of 30 seconds is renewed."""
END = 30 * 0.99 - 0.002
"""When the validity of a lease of 30 seconds ends."""

Clock = Callable[[float], None]


def renewals(lease: Lease) -> int:
    """How often a lease was renewed."""
    assert lease.renewal is not None
    return lease.renewal.renewed


async def renewed(lease: Lease, times: int) -> None:
    """Wait until a lease was renewed so often."""
    await soon(lambda: renewals(lease) >= times, what=f"renewal number {times}")
    await soon(lambda: lease.renewal is None or not lease.renewal.busy)


class Witness:
    """A lock that is renewed, and is due after those that were acquired before it."""

    def __init__(self, deployment: Tasks) -> None:
        self.lock = deployment.lock("witness", timeout=None)
        self.lease: Lease

    async def __aenter__(self) -> Witness:
        assert await self.lock.acquire()
        self.lease = lease_of(self.lock)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.lock.release()

    async def sees_a_renewal(self, clock: Clock) -> None:
        """Move the clock to the next renewal, and wait for it."""
        seen = renewals(self.lease)
        clock(DUE)
        await renewed(self.lease, seen + 1)


async def _ends(deployment: Tasks, clock: Clock, lease: Lease) -> None:
    """Check that a lease is not renewed any more."""
    before = renewals(lease)
    age(deployment)
    async with Witness(deployment) as witness:
        await witness.sees_a_renewal(clock)
        await witness.sees_a_renewal(clock)
    assert renewals(lease) == before
    assert all(raw(server, "PTTL", NAME) <= 12_000 for server in deployment.servers)


class Told:
    """Records the calls of ``on_lost``, and their threads."""

    def __init__(self) -> None:
        self.calls: list[tuple[Lease, str]] = []
        self.threads: list[int] = []

    def note(self, lease: Lease, reason: str) -> None:
        asyncio.get_running_loop()
        self.threads.append(threading.get_ident())
        self.calls.append((lease, reason))

    async def note_later(self, lease: Lease, reason: str) -> None:
        assert asyncio.current_task() is not None
        await asyncio.sleep(0)
        self.note(lease, reason)

    async def once(self) -> tuple[Lease, str]:
        """Wait for the call, and check that it is the only one."""
        await soon(lambda: self.calls, what="on_lost is called")
        await asyncio.sleep(0.02)
        assert len(self.calls) == 1
        assert self.threads == [threading.get_ident()]
        return self.calls[0]
