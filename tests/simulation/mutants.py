"""Deliberate mistakes in the decisions of the library. At least one seed must find each of them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any
from unittest import mock

from redbolt._transaction.group_commit import Session
from redbolt._transaction.section import Section

from redbolt._base.clock import now_ns
from redbolt._lock import backend
from redbolt._profile import options
from redbolt._pure import engine, loop_connections, maintenance, renewals, request, resp
from redbolt._redis.commands import RELEASE, Command, Part
from redbolt._redis.quorum import verdict

__all__ = ["MUTANTS", "TRANSACTION_MUTANTS", "mutated", "sent_as"]

_Patches = Iterator[contextlib.AbstractContextManager[object]]


def sent_as(command: Command, *form: Part) -> _Patches:
    """Always send a command in this variant, whatever the server supports."""
    plans = list(resp.PREPARED)
    plans[command.index] = resp.PreparedCommand(replace(command, variants=(form,), native=1))
    for module in (maintenance, engine, loop_connections, request, resp):
        yield mock.patch.object(module, "PREPARED", tuple(plans))


def _quorum() -> _Patches:
    """One node less than a majority is a quorum."""

    def less(yes: int, no: int, still_open: int, nodes: int, quorum: int) -> int:
        return verdict(yes, no, still_open, nodes, max(1, quorum - 1))

    for module in (engine, loop_connections, renewals):
        yield mock.patch.object(module, "verdict", less)


def _validity() -> _Patches:
    """Validity is counted from the reply instead of the request."""
    late: Callable[[int, int, int], int] = lambda started_ns, lease_ms, drift: (  # noqa: E731
        now_ns() + lease_ms * 1_000_000 - drift
    )
    for module in (engine, loop_connections):
        yield mock.patch.object(module, "validity_end_ns", late)


def _drift() -> _Patches:
    """There is no allowance for clock drift."""
    yield mock.patch.object(options, "drift_ns", return_value=0)


def _own_key() -> _Patches:
    """A key that already holds the token of the same attempt counts as a grant. See `Server.grants_own`. Each
    hand-off exchanges the token, so that there are more attempts.
    """
    yield mock.patch.object(backend, "_YOUNG_NS", 0)


def _blind_delete() -> _Patches:
    """A release deletes the key, whatever its value is."""
    yield from sent_as(RELEASE, b"DEL", 0, 1)


def _unchecked_commit() -> _Patches:
    """A commit is executed although its token does not hold the lock. See `Server.checks_token`."""
    yield from ()


def _repeated_commit() -> _Patches:
    """A commit that is sent again is executed again. See `Server.keeps_receipts`."""
    yield from ()


class _Forgotten(set[bytes]):
    """A set to which nothing can be added."""

    def update(self, *others: object) -> None:
        pass


def _refused_basis() -> _Patches:
    """A transaction is written although it builds on one that was refused."""
    make = Session.__init__

    def made(self: Session, *arguments: Any) -> None:
        make(self, *arguments)
        self._spoiled = _Forgotten()

    yield mock.patch.object(Session, "__init__", made)


def _early_return() -> _Patches:
    """A transaction returns when the next one has begun, before its commit was confirmed."""
    pass_on = Session.pass_on

    def returns(self: Session, section: Section) -> None:
        pass_on(self, section)
        section.done = True

    yield mock.patch.object(Session, "pass_on", returns)


TRANSACTION_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "unchecked-commit": _unchecked_commit,
    "repeated-commit": _repeated_commit,
    "refused-basis": _refused_basis,
    "early-return": _early_return,
}
"""Those that only transactions can find."""
MUTANTS: dict[str, Callable[[], _Patches]] = {
    "quorum": _quorum,
    "validity": _validity,
    "drift": _drift,
    "own-key": _own_key,
    "blind-delete": _blind_delete,
    **TRANSACTION_MUTANTS,
}


@contextlib.contextmanager
def mutated(name: str | None, mutants: Mapping[str, Callable[[], _Patches]] = MUTANTS) -> Iterator[None]:
    """The library makes this mistake during the block."""
    with contextlib.ExitStack() as stack:
        for patch in mutants[name]() if name is not None else ():
            stack.enter_context(patch)
        yield
