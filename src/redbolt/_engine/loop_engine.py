"""An engine for the tasks of one event loop."""

from __future__ import annotations

from functools import partial

from redbolt._engine import (
    Engine,
    LoopConnections,
)
from redbolt._engine.loop_adapter import LoopAdapter
from redbolt._engine.loop_state import Loop, WakeEvent
from redbolt._engine.loop_tracker import Board, Tracker

__all__ = ["LoopEngine"]


class LoopEngine:
    """An engine for the tasks of one loop: its requests are futures and never block.

    Attributes:
        end: retires the connections for good. It does not refer to this object.
    """

    __slots__ = (
        "__weakref__",
        "_boards",
        "attempt",
        "cancel",
        "end",
        "engine",
        "key_id",
        "loop",
        "nodes",
        "pending",
        "post",
        "round",
        "sleep_until",
        "unavailable",
        "undo",
        "votes",
    )  # fmt: skip

    def __init__(self, loop: Loop, engine: Engine) -> None:
        self.loop = loop
        self.engine = engine
        self.nodes = engine.nodes
        self._boards: dict[bool, Board] = {}
        self._begin()
        self.votes = engine.votes
        self.pending = engine.pending
        self.unavailable = engine.unavailable
        self.key_id = engine.key_id
        self.sleep_until = loop.sleep_until

    def _begin(self) -> None:
        """Create the loop's connections. They are opened at their first use."""
        adapter = LoopAdapter(self.loop)
        connections = self.engine.loop_connections(adapter)
        adapter.serve(connections)
        self.end = partial(_retire, connections, adapter, self._boards)
        self.attempt = connections.attempt
        self.round = connections.round
        self.cancel = connections.cancel
        self.undo = connections.undo
        self.post = connections.post

    def wake_event(self) -> WakeEvent:
        """A new wake event for a task."""
        return WakeEvent(self.loop)

    def tracker(self, tracking: bool, wake_event: WakeEvent) -> Tracker:
        """A key tracker for a task that waits at ``wake_event``."""
        board = self._boards.get(tracking)
        if board is None:
            board = self._boards[tracking] = Board(self.loop, self.engine, tracking)
        return Tracker(board, wake_event)

    def close(self) -> None:
        """Retire the connections; later requests open new ones."""
        end = self.end
        self._begin()
        end()


def _retire(connections: LoopConnections, adapter: LoopAdapter, boards: dict[bool, Board]) -> None:
    connections.close()
    adapter.end()
    for board in boards.values():
        board.close()
