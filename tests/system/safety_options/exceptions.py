"""The cells in which an option does not simply work: it is rejected, gets a warning, or has a limit."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import NamedTuple


class Cells(NamedTuple):
    """Some options, on the paths that match one of the patterns."""

    options: str
    patterns: tuple[str, ...]

    def include(self, option: str, path: object) -> bool:
        return option in self.options.split() and any(fnmatchcase(str(path), each) for each in self.patterns)


def cells(options: str, *patterns: str) -> Cells:
    return Cells(options, patterns)


def find(table: dict, option: str, path: object):
    """The first entry of a table below for a cell, or None."""
    return next((entry for where, entry in table.items() if where.include(option, path)), None)


class Limit(NamedTuple):
    page: str
    sentence: str


_ON_ONE_SERVER = ("*: FairLock", "*: read", "*: write", "*: Semaphore", "downgrade")
_OF_A_FACTORY = tuple(
    f"connect().{method}" for method in ("reentrant_lock", "fair_lock", "read_write_lock", "semaphore")
)
_NOT_A_KEYWORD = "unexpected keyword argument '{argument}'"

REJECTED = {
    cells("replicas quorum restart_grace fence max_hold drift prefix", "in the URL"): "support: {argument}",
    cells("quorum drift", *_ON_ONE_SERVER, "*: FencedLock"): _NOT_A_KEYWORD,
    cells(
        "quorum drift", *_OF_A_FACTORY, "connect().lock", "connect().fenced_lock", "connect().multi_lock"
    ): ("this lock uses one server"),
    cells("quorum drift", "transaction: *"): "has no transactions",
    cells("quorum", "decorator*: idempotent"): "results are stored on one",
    cells("fence", "nested *: FencedLock"): None,
    cells(
        "fence", *_ON_ONE_SERVER, *_OF_A_FACTORY, "*: ReentrantLock", "*nested*", "extend without it"
    ): "fence=True is for Lock and RedLock only",
    cells("quorum fence max_hold on_lost", "Locker"): _NOT_A_KEYWORD,
    cells("fence", "decorator: once"): "does not support fence=True",
    cells("replicas", "write: PlainSemaphore", "write: RateLimiter"): "unexpected keyword argument 'replica",
    cells("restart_grace fence max_hold on_lost", "write: *"): _NOT_A_KEYWORD,
    cells("replicas quorum restart_grace fence max_hold drift on_lost", "connect() as the server"): (
        r"= of connect\(\) has no effect when the factory is passed"
    ),
    cells("replicas", "write by connect(): PlainSemaphore", "write by connect(): RateLimiter"): (
        r"the {argument}= of connect\(\) has no effect on a"
    ),
}
"""A pattern for the `TypeError` or `ValueError`. None takes cells out of a later entry."""

WARNED = {
    cells("fence max_hold on_lost", "manager style*"): "{argument} has no effect on RedLock.lock()",
    cells("restart_grace", "write by connect(): *"): "the {argument}= of connect() has no effect on a",
}
"""A part of the warning."""

_OF_THE_CALLER = Limit(
    "guarantees.md",
    "`quorum=` and the drift allowance of an extension, nested call or renewal follow the lock object",
)

LIMITS = {
    cells("replicas", "record, retried: idempotent"): Limit(
        "failovers.md", "A retried `idempotent` call can return a result that no replica has."
    ),
    cells("replicas fence quorum", "adopt from a lock without it"): Limit(
        "guarantees.md",
        "`adopt()` sends nothing, so the adopter's `replicas`, `fence` and `quorum` do not cover the grant.",
    ),
    cells("drift", "adopt from a lock without it"): Limit("guarantees.md", "`adopt()` sends nothing"),
    cells("quorum drift", "extend without it", "renewed, nested with it"): _OF_THE_CALLER,
    cells("quorum", "nested without it"): _OF_THE_CALLER,
    cells("drift", "nested with it", "local nested with it"): Limit(
        "lock-types.md", "The longest lease of all unreleased acquires applies."
    ),
    cells("max_hold", "nested without it, renewed", "renewed, nested with it"): Limit(
        "lock-types.md", "It is renewed if any of them asks for renewal, until the latest `max_hold`."
    ),
    cells("max_hold", "hand over to a lock without it"): Limit(
        "leases.md", "the adopting lock's `max_hold` and `on_lost` apply."
    ),
    cells("max_hold", "extend far: *"): Limit("leases.md", "An explicit `extend` can outlast `max_hold`."),
    cells("restart_grace", "lease beyond the grace: *"): Limit(
        "redlock.md",
        "Only a lock's constructor compares `restart_grace` with the lease."
        " `Node`, `Locker` and `extend` accept a longer lease",
    ),
    cells("restart_grace", "write on a Node: Stock", "write on a Node: RateLimiter"): Limit(
        "redlock.md", "`Stock` and `RateLimiter` ignore a `Node`'s grace."
    ),
}
"""The sentence of the manual that says why the option does not cover the path."""
