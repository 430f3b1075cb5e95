"""The key tracker that the waiting tasks of an event loop share."""

from __future__ import annotations

from asyncio import Future
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._engine import (
    TRACKING_LOST,
    AttemptArguments,
    Engine,
    Event,
    LoopConnections,
    Votes,
)
from redbolt._engine.loop_adapter import LoopAdapter
from redbolt._engine.loop_state import Alarm, Loop, WakeEvent
from redbolt._engine.settings import AttemptSettings
from redbolt._engine.shared_tracker import Listener, Members

__all__ = ["Board", "Tracker"]

_LINGER_NS: Final = 10_000_000_000  # how long an unused key tracker is kept


class Board:
    """One key tracker for all waiting tasks of a loop. It passes each task its events."""

    def __init__(self, loop: Loop, engine: Engine, tracking: bool) -> None:
        self.loop = loop
        self.engine = engine
        self._tracking = tracking
        self._members = Members()
        self._adapter: LoopAdapter | None = None
        self._connections: LoopConnections | None = None
        self._alarm: Alarm | None = None  # closes the tracker when no task waits any more

    def loop_connections(self) -> LoopConnections:
        """The connections of the key tracker; created if there are none."""
        connections = self._connections
        if connections is None:
            self._adapter = adapter = LoopAdapter(self.loop, self._notify)
            self._connections = connections = self.engine.loop_connections(adapter, self._tracking)
            adapter.serve(connections)
        return connections

    def cancel(self, votes: Votes) -> None:
        """Cancel the request with these votes: its task does not wait any more."""
        if self._connections is not None:  # without connections all requests have ended
            self._connections.cancel(votes)

    def ask_again(self, key: bytes, nodes: int, node_timeout_ns: int) -> None:
        """Track the key again for the other waiters after an attempt on the tracker's connections was undone.
        A node does not notify a connection of changes that the connection made itself, so the TTL is queried
        after the undo.
        """

        def ask() -> None:
            if self._connections is not None and self._members.count(key_id) > 1:
                self._connections.track(key, nodes & (1 << len(self.engine.nodes)) - 1, node_timeout_ns)

        if self._tracking:
            key_id = self.engine.key_id(key)
            self.loop.soon(ask)

    def enter(self, key_id: int, member: Listener) -> None:
        """Pass the events of a key to a listener from now on."""
        self._members.enter(key_id, member)
        if self._alarm is not None:
            self.loop.cancel(self._alarm)
            self._alarm = None

    def exit(self, key_id: int, member: Listener) -> None:
        """Stop passing the events of a key to a listener."""
        self._members.exit(key_id, member)
        if not self._members and self._connections is not None and self._alarm is None:
            if self._tracking:
                self._alarm = self.loop.at(now_ns() + _LINGER_NS, self.close)
            else:  # the subscriptions would stay active
                self.close()

    def close(self) -> None:
        """Retire the connections of the key tracker."""
        connections, self._connections = self._connections, None
        if self._alarm is not None:
            self.loop.cancel(self._alarm)
            self._alarm = None
        if connections is not None:
            connections.close()
        if self._adapter is not None:
            self._adapter.end()
            self._adapter = None
        if connections is not None:
            for index in range(len(self.engine.nodes)):  # tasks that still wait track their keys again
                self._notify(TRACKING_LOST, index, 0, 0)

    def _notify(self, *event: int) -> None:
        self._members.notify(event)  # type: ignore[arg-type]


class Tracker(Listener):
    """The key tracker of one task; see `redbolt._engine.drivers.Tracker`."""

    __slots__ = ("_tried",)
    may_rest = True

    def __init__(self, board: Board, wake_event: WakeEvent) -> None:
        super().__init__(board, wake_event)
        self._tried = b"", 0, 0  # the key, the nodes and the node timeout

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> Future[bool]:
        """Make an attempt on the tracker's connections, so that the nodes also report changes of the key."""
        self._expect(key)
        self._tried = key, nodes, settings.node_timeout_ns
        connections: LoopConnections = self._board.loop_connections()
        return connections.attempt(votes, key, token, settings, extra, nodes)

    def cancel(self, votes: Votes) -> None:
        """Cancel an attempt: its task does not wait any more."""
        self._board.cancel(votes)
        self._board.ask_again(*self._tried)

    def track(self, key: bytes, nodes: int, node_timeout_ns: int, channel: bytes = b"") -> None:
        """Have nodes report the next change of a key."""
        self._expect(key, channel)
        self._board.loop_connections().track(key, nodes, node_timeout_ns, channel)

    async def wait(self, until_ns: int, attempt: AttemptArguments | None = None) -> list[Event]:
        """Wait for events, until ``until_ns`` or a `wake`."""
        if not self._events:
            await self._wake_event.wait(until_ns)
        return self._take()
