"""Latches and plain semaphores, which are only a number on the server: for threads and for tasks."""

from __future__ import annotations

from collections.abc import Generator
from copy import copy
from typing import Any

from redbolt._base.arguments import Seconds, whole
from redbolt._base.signatures import constructor_of
from redbolt._engine.drivers import OpenTracker, Sender, Step
from redbolt._holders.states import HolderState
from redbolt._lock.base import LockBase
from redbolt._lock.permits import check_permits
from redbolt._operations.acquire import acquire
from redbolt._operations.queries import ask_number
from redbolt._operations.state import Acquisition, LockState
from redbolt._profile.keywords import EngineName, WaitingMethod
from redbolt._profile.layout import related_key
from redbolt._profile.options import AcquireOptions
from redbolt._redis.commands import COUNT_CHANGE, DELETE_RECEIPT, LATCH_COUNT
from redbolt.node import NodeLike

__all__ = [
    "CounterBase", "add_permits", "count_down", "read_count", "read_permits", "set_count", "set_permits",
    "take_permits", "wait_until_open",
]  # fmt: skip

_LEASE = 30.0
"""Whoever has waited holds nothing, so this only says for how long a wait bears an outage of the server."""


class CounterBase:
    """An object that is only a number on the server: its constructor, and the lock that waits for it."""

    _lock_type: type[LockBase]

    @constructor_of("PlainSemaphore/CountDownLatch")
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        *,
        sleep: Seconds = 0.1,
        prefix: str | bytes = "",
        node_timeout: Seconds | None = None,
        engine: EngineName | None = None,
        waiting: WaitingMethod | None = None,
    ) -> None:
        self._lock: Any = self._lock_type(
            client,
            name,
            _LEASE,
            sleep,
            prefix=prefix,
            node_timeout=node_timeout,
            engine=engine,
            waiting=waiting,
        )

    def __repr__(self) -> str:
        return repr(self._lock).replace(type(self._lock).__name__, type(self).__name__, 1)


def wait_until_open(
    latch: LockState, engine: Sender, open_tracker: OpenTracker, options: AcquireOptions
) -> Generator[Step, Any, bool]:
    """Wait until the count is zero. Returns whether it is."""
    state = HolderState(0)  # for this call alone: nothing is held afterwards
    return (
        yield from acquire(Acquisition(latch, state, latch.holders.number()), engine, open_tracker, options)
    )


def set_count(latch: LockState, engine: Sender, count: int) -> Generator[Step, Any, bool]:
    """Set the count if there is none. Returns whether it was set."""
    count = whole(count, "count")
    if not 0 < count < 1 << 63:
        raise ValueError(f"count must be above 0, not {count}")
    return bool((yield from ask_number(engine, latch.spec, LATCH_COUNT, b"set", b"%d" % count)))


def count_down(latch: LockState, engine: Sender) -> Generator[Step, Any, int]:
    """Lower the count by one. Returns what is left."""
    return (yield from ask_number(engine, latch.spec, LATCH_COUNT, b"down", b""))


def read_count(latch: LockState, engine: Sender) -> Generator[Step, Any, int]:
    """The count."""
    return (yield from ask_number(engine, latch.spec, LATCH_COUNT, b"get", b""))


def take_permits(
    semaphore: LockState, engine: Sender, open_tracker: OpenTracker, options: AcquireOptions, count: int
) -> Generator[Step, Any, bool]:
    """Take some permits, and wait until there are so many. Returns whether the caller has them."""
    taking = semaphore
    if count != 1:
        taking = copy(semaphore)
        # In the queue on the server it would hold up those for whom there are enough.
        taking.spec = semaphore.spec._replace(extra=(b"%d" % check_permits(count),), has_queue=False)
    state = HolderState(0)  # for this call alone: nobody knows afterwards who has them
    acquisition = Acquisition(taking, state, semaphore.holders.number())
    try:
        acquired = yield from acquire(acquisition, engine, open_tracker, options)
    except BaseException:
        for lease in acquisition.leases:  # interrupted after the grant
            taking.spec.undo(engine, lease.value, lease.maybe_written)
        raise
    for lease in acquisition.leases:  # nobody undoes it any more
        engine.post(DELETE_RECEIPT, related_key("redbolt_taken", semaphore.key) + b":" + lease.value, ())
    return acquired


def set_permits(semaphore: LockState, engine: Sender, permits: int) -> Generator[Step, Any, bool]:
    """Set the number of permits if there is none. Returns whether it was set."""
    number = b"%d" % check_permits(permits)
    return bool((yield from ask_number(engine, semaphore.spec, COUNT_CHANGE, b"set", number)))


def add_permits(semaphore: LockState, engine: Sender, count: int) -> Generator[Step, Any, int]:
    """Give permits back, or add new ones. Returns how many are free."""
    number = b"%d" % check_permits(count)
    return (yield from ask_number(engine, semaphore.spec, COUNT_CHANGE, b"add", number))


def read_permits(semaphore: LockState, engine: Sender) -> Generator[Step, Any, int]:
    """How many permits are free."""
    return (yield from ask_number(engine, semaphore.spec, COUNT_CHANGE, b"get", b""))
