"""The cells of the table: a lock, its late write, the way to stop waiting for it, and a later write."""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

from tests.system.late_writes.holder import LONG, MEDIUM, SHORT, Holder
from tests.system.late_writes.targets import REENTRANT, Target

# ---- The late writes. Each asks for a TTL of about `SHORT`. ----


def renewal(holder: Holder, way: str) -> None:
    holder.stall_renewal(way)


def extend(holder: Holder, way: str) -> None:
    holder.stall(lambda: holder.lock.extend(1), way)


def reacquire(holder: Holder, way: str) -> None:
    holder.stall(holder.lock.reacquire, way)


def nested_acquire(holder: Holder, way: str) -> None:
    holder.stall(lambda: holder.lock.acquire(blocking=False), way)


def nested_release(holder: Holder, way: str) -> None:
    holder.enter()
    holder.stall(holder.leave, way)


def _stall_shortening(holder: Holder, call, way: str) -> None:
    """On several servers, let the write before the shortening pass."""
    holder.stall(call, way, shortening=len(holder.servers.nodes) > 1)


def write_before_shortening(holder: Holder, way: str) -> None:
    holder.extend(1)
    holder.stall(lambda: holder.lock.extend(SHORT / 2, replace_ttl=True), way)


def shortening_extend(holder: Holder, way: str) -> None:
    holder.extend(MEDIUM)
    _stall_shortening(holder, lambda: holder.lock.extend(SHORT, replace_ttl=True), way)


def shortening_reacquire(holder: Holder, way: str) -> None:
    holder.extend(MEDIUM)
    _stall_shortening(holder, holder.lock.reacquire, way)


def shortening_release(holder: Holder, way: str) -> None:
    holder.enter(timeout=MEDIUM)
    _stall_shortening(holder, holder.leave, way)


# ---- The later writes. Each asks for a TTL of at least `LONG`. ----


def longer_extension(holder: Holder) -> None:
    holder.extend(LONG)


def longer_block(holder: Holder) -> None:
    holder.enter(timeout=LONG)


def longer_renewal(holder: Holder) -> None:
    if holder.lock_type in REENTRANT:
        holder.enter(timeout=LONG, renew=True)
    else:
        holder.hand_to(timeout=LONG, renew=True)
    holder.renew()


SHORTENING = (shortening_extend, shortening_reacquire, shortening_release)
WRITES = (renewal, extend, reacquire, nested_acquire, nested_release, write_before_shortening, *SHORTENING)
LATER_WRITES = (longer_extension, longer_block, longer_renewal)
NESTED = (nested_acquire, nested_release, shortening_release, longer_block)
WAYS = {
    "threads": ("timeout", "reset", "error", "interrupt"),
    "tasks": ("timeout", "reset", "error", "cancel"),
}


class Cell(NamedTuple):
    target: Target
    write: object
    api: str
    way: str
    later: object

    @property
    def inputs(self) -> dict[str, object]:
        """CI runs each of these values once; see `tests.support.selection`."""
        return {"target": self.target, "write": self.write, "way": (self.api, self.way), "later": self.later}

    def __str__(self) -> str:
        return f"{self.target}-{self.write.__name__}-{self.api}-{self.way}-{self.later.__name__}"


def _is_possible(cell: Cell) -> bool:
    is_reentrant = cell.target.lock_type in REENTRANT
    if not is_reentrant and (cell.write in NESTED or cell.later in NESTED):
        return False
    # An adopted lease that is renewed already keeps its length.
    if not is_reentrant and cell.write is renewal and cell.later is longer_renewal:
        return False
    if cell.write is write_before_shortening and cell.target.servers not in ("all", "minority"):
        return False
    has_caller = cell.write is not renewal
    awaits_all = cell.write in (write_before_shortening, *SHORTENING)
    is_awaited = has_caller and (cell.target.servers != "minority" or awaits_all)
    return is_awaited or cell.way not in ("interrupt", "cancel")


def cells(servers: str, *lock_types: str) -> list[Cell]:
    """All cells for these lock types on one kind of servers."""
    ways = [(api, way) for api in WAYS for way in WAYS[api]]
    combinations = product(lock_types, WRITES, ways, LATER_WRITES)
    every = (Cell(Target(kind, servers), write, *way, later) for kind, write, way, later in combinations)
    return list(filter(_is_possible, every))
