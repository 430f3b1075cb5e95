"""A key tracker in a cluster, which follows its slot to another server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt._engine.contract import TRACKING_LOST, AttemptArguments, Engine, Event, Votes
from redbolt._engine.drivers import Tracker
from redbolt._engine.topology import SlotRouter

__all__ = ["SlotTracker"]


class SlotTracker:
    """A key tracker of the server that has the slot; see `redbolt._engine.drivers.Tracker`."""

    __slots__ = ("__weakref__", "_engine", "_has_moved", "_inner", "_open", "_tracker")

    def __init__(self, engine: SlotRouter, open_tracker: Callable[[Engine], Tracker]) -> None:
        """``open_tracker`` returns a key tracker of an engine."""
        self._engine = engine
        self._open = open_tracker
        self._inner = engine.inner
        self._tracker = open_tracker(self._inner)
        self._has_moved = False

    def _follow(self) -> Any:
        if self._inner is not self._engine.inner:
            before, self._inner = self._tracker, self._engine.inner
            self._tracker = self._open(self._inner)
            before.close()
            self._tracker.wake()  # it may have been meant for the other one
            self._has_moved = True
        return self._tracker

    @property
    def may_rest(self) -> bool:
        return self._tracker.may_rest

    def _changes(self) -> list[Event]:
        """That the server has changed, so that the key has to be tracked again."""
        has_moved, self._has_moved = self._has_moved, False
        return [(TRACKING_LOST, 0, 0, 0)] if has_moved else []

    def attempt(self, votes: Votes, *arguments: Any) -> Any:
        return self._follow().attempt(votes, *arguments) or self._engine.attempt_again(votes, *arguments)

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        self._follow().track(key, nodes, node_timeout_ns, channel)

    def wait(self, until_ns: int, attempt: AttemptArguments | None = None) -> Any:
        tracker = self._follow()
        if changes := self._changes():
            return changes
        events = tracker.wait(until_ns, attempt)
        if attempt is not None and attempt[0].started_ns:
            self._engine.attempt_again(*attempt)
        return events

    def wake(self) -> None:
        self._tracker.wake()

    def close(self) -> None:
        self._tracker.close()
