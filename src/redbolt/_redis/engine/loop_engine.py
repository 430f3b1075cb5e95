"""An engine for the tasks of one event loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._redis.engine import (
    Engine,
    LoopConnections,
    Votes,
)
from redbolt._redis.engine.listener import Dispatcher
from redbolt._redis.engine.loop_adapter import LoopAdapter
from redbolt._redis.engine.loop_state import Loop, WakeEvent
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["LoopEngine"]

# Replaced connections stay open at least this long. The write of a cancelled call may be on its way there,
# and only an open connection keeps later writes of its token behind it.
_KEEP_REPLACED_NS: Final = 60_000_000_000

type _OpenConnections = dict[LoopConnections, LoopAdapter]
"""A loop's connections for requests, with their adapters: the current ones, and any that were replaced."""


class _LoopDispatcher(Dispatcher):
    """A dispatcher whose connections the event loop reads."""

    def __init__(self, engine: Engine, method: str, dispatchers: dict[str, Dispatcher], loop: Loop) -> None:
        self._adapter = LoopAdapter(loop, self.notify)
        self._connections = engine.loop_connections(self._adapter, method != "channel")
        self._adapter.attach(self._connections)
        super().__init__(engine, method, dispatchers)

    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes) -> None:
        self._connections.track(key, nodes, node_timeout_ns, channel)

    def retire(self) -> None:
        super().retire()
        self._connections.close()
        self._adapter.end()


class LoopEngine:
    """An engine for the tasks of one loop: its requests are futures and never block.

    Attributes:
        end: a function that closes the connections permanently. It holds no reference to this object.
    """

    def __init__(self, loop: Loop, engine: Engine) -> None:
        self.loop = loop
        self.engine = engine
        self.nodes = engine.nodes
        self._dispatchers: dict[str, Dispatcher] = {}
        self._start_anew()
        self.votes = engine.votes
        self.pending = engine.pending
        self.has_deleted = engine.has_deleted
        self.unavailable = engine.unavailable
        self.sleep_until = loop.sleep_until

    def _start_anew(self) -> None:
        """Create connections, and an ``end`` that closes none of the earlier ones."""
        self._open: _OpenConnections = {}
        self.end = partial(_retire, self._open, self._dispatchers)
        self._create_connections()

    def _create_connections(self) -> None:
        """Create the loop's connections. They are opened at their first use."""
        adapter = LoopAdapter(self.loop)
        connections = self._connections = self.engine.loop_connections(adapter)
        adapter.attach(connections)
        self._open[connections] = adapter
        self.attempt = connections.attempt
        self.request = connections.request
        self.cancel: Callable[[Votes], None] = connections.cancel
        self.undo = connections.undo
        self.post = connections.post

    def wake_event(self) -> WakeEvent:
        """Create a wake event that a task can await."""
        return WakeEvent(self.loop)

    def dispatcher(self, method: str) -> Dispatcher:
        """Return this loop's dispatcher for a waiting method."""
        dispatchers = self._dispatchers
        return dispatchers.get(method) or dispatchers.setdefault(
            method, _LoopDispatcher(self.engine, method, dispatchers, self.loop)
        )

    def close(self) -> None:
        """Close the current connections. Later requests open new ones."""
        end = self.end
        self._start_anew()
        end()

    def replace_connections(self) -> None:
        """Send later requests on new connections, and leave the old ones to the requests in flight."""
        replaced = self._connections
        self._create_connections()
        self.cancel = partial(_cancel, self._open, self._connections)
        _close_later(self.loop, self._open, replaced)


def _cancel(open_connections: _OpenConnections, current: LoopConnections, votes: Votes) -> None:
    """Cancel a request on the connections that have sent it."""
    senders = [connections for connections in open_connections if connections.has_request(votes)]
    sender = senders[0] if senders else current
    sender.cancel(votes)


def _close_later(loop: Loop, open_connections: _OpenConnections, replaced: LoopConnections) -> None:
    def close_if_idle() -> None:
        if replaced not in open_connections:
            return
        if replaced.is_busy():
            _close_later(loop, open_connections, replaced)
            return
        replaced.close()
        open_connections.pop(replaced).end()

    loop.call_at(now_ns() + _KEEP_REPLACED_NS, close_if_idle)


def _retire(open_connections: _OpenConnections, dispatchers: dict[str, Dispatcher]) -> None:
    for connections, adapter in list(open_connections.items()):
        connections.close()
        adapter.end()
    open_connections.clear()
    for dispatcher in list(dispatchers.values()):
        dispatcher.retire()
