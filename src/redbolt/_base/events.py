"""Events for the observers of `redbolt.observe`.

Callers test ``if events.observers:`` first, so that a program without observers pays for no call. An observer
can be interrupted, so an acquisition is reported inside the ``try`` that undoes it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, Protocol, TypeAlias

from redbolt._base.clock import now_ns
from redbolt._base.interrupts import is_interrupt

__all__ = ["Event", "Observer", "Source", "What", "observers", "report"]

What: TypeAlias = Literal["acquired", "refused", "released", "lost", "failed"]
Observer: TypeAlias = "Callable[[Event], object]"

observers: tuple[Observer, ...] = ()
_notifying: ContextVar[bool] = ContextVar("redbolt_notifying", default=False)
_log = logging.getLogger("redbolt")


class Event(NamedTuple):
    """Something that a lock of this process has done.

    Attributes:
        what: "acquired"; "refused": somebody else had the lock, for as long as the caller has waited;
            "released"; "lost": found out at the release; "failed": the servers were not available.
        name: the key of the lock.
        type: the name of its class.
        seconds: how long the caller waited for, or held, the lock.
        renewals: how often the lease was renewed; for "released" and "lost".
        faults: the servers that could not answer, and why.
        lock: the lock object.
    """

    what: What
    name: str
    type: str
    seconds: float
    renewals: int = 0
    faults: Mapping[str, str] = {}
    lock: Any = None


Event.__module__ = "redbolt.monitoring"  # its public name, also in pickles


class Source(Protocol):
    """A lock that reports events, on any backend."""

    _key: bytes

    def _node_faults(self) -> dict[str, str]:
        """A new dict of the servers that are known to be unavailable, and why. Sends nothing."""


def report(
    what: What,
    lock: Source,
    began_ns: int,
    renewals: int = 0,
    causes: Mapping[str, str] | None = None,
    ended_ns: int = 0,
) -> None:
    """Tell the observers of a wait or a hold, which by default ends now. ``causes`` are those of an error."""
    if _notifying.get():  # an observer uses a lock itself
        return
    seconds, faults = ((ended_ns or now_ns()) - began_ns) / 1e9, lock._node_faults()
    if causes:
        faults.update(causes)
    name = lock._key.decode("utf-8", "backslashreplace")
    # Event(...) would be a further Python call.
    event = tuple.__new__(Event, (what, name, type(lock).__name__, seconds, renewals, faults, lock))
    try:
        _notifying.set(True)
        for observer in observers:
            try:
                observer(event)
            except Exception as error:
                if is_interrupt(error):
                    raise  # it is for the caller
                _log.exception("an observer of locks has failed")
    finally:
        _notifying.set(False)
