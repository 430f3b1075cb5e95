"""A row of the table: one way to gain or prolong a lease."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tests.system.safety_options.options import OPTIONS

ALL = frozenset(OPTIONS)
OF_A_HOLDER = ALL - {"restart_grace", "late"}
"""The options that concern a lease after its grant."""
OF_A_QUORUM = frozenset({"quorum", "drift"})

REENTRANT = ("ReentrantLock", "FairLock", "FencedLock", "read", "write")
KINDS = ("Lock", *REENTRANT, "Semaphore")


class Path(NamedTuple):
    """``run`` takes a `Scene`. ``options`` are those that have a meaning on this path."""

    title: str
    kind: str
    run: Callable
    options: frozenset[str]

    def __str__(self) -> str:
        return f"{self.title}: {self.kind}" if self.kind else self.title


def row(title: str, run: Callable, options=ALL, **arguments) -> Path:
    return Path(title, "", partial(run, **arguments), frozenset(options))


def rows(title: str, run: Callable, kinds, options=ALL, **arguments) -> list[Path]:
    """A row for each kind of lock."""
    return [Path(title, kind, partial(run, kind=kind, **arguments), frozenset(options)) for kind in kinds]
