"""The asyncio counterpart of `SlotEngine`, which routes requests for one cluster slot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from redbolt._base.clock import now_ns
from redbolt._redis.engine.contract import Engine, Votes
from redbolt._redis.engine.drivers import Request
from redbolt._redis.engine.listener import Dispatcher
from redbolt._redis.engine.loop_engine import LoopEngine
from redbolt._redis.engine.loop_state import Loop
from redbolt._redis.engine.slot_engine import (
    UNDO_POLL_NS,
    SlotEngine,
    awaits_undo,
    retry_timeout_ns,
    undo_after_failover,
)
from redbolt._redis.engine.split_requests import needs_split, split_request
from redbolt._redis.protocol.commands import CLUSTER_COMMANDS, RELEASE, Command
from redbolt._redis.protocol.server_errors import SLOT_MIGRATION_TIMEOUT_NS
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = ["SlotLoopEngine"]


class SlotLoopEngine:
    """A `SlotEngine` for the tasks of one loop; see `redbolt._redis.engine.loop_engine.LoopEngine`."""

    def __init__(
        self, loop: Loop, engine: SlotEngine, loop_engine_for: Callable[[Engine], LoopEngine]
    ) -> None:
        """Wrap ``engine``. ``loop_engine_for`` maps a per-server engine to this loop's `LoopEngine`
        for it.
        """
        self.loop = loop
        self.engine = engine
        self.nodes = engine.nodes
        self._loop_engine_for = loop_engine_for
        self.votes = engine.votes
        self.pending = engine.pending
        self.has_deleted = engine.has_deleted
        self.unavailable = engine.unavailable
        self.sleep_until = loop.sleep_until

    async def run(
        self, sender: Any, method: str, votes: Votes, arguments: tuple[Any, ...], timeout_ns: int
    ) -> Any:
        """Send a request on the loop's connections, and retry it if the server redirects it."""
        started_ns = 0
        while True:
            try:
                result = await getattr(sender, method)(votes, *arguments)
            except BaseException:
                sender.cancel(votes)
                raise
            if method == "request" and needs_split(request := Request(votes, *arguments)):
                for part in split_request(request):
                    await self.request(*part)
                return None
            started_ns = started_ns or votes.started_ns
            step = self.engine.next_retry(
                votes, started_ns, timeout_ns, SLOT_MIGRATION_TIMEOUT_NS if method == "request" else 0
            )
            if step is None:
                return result
            engine = step[0]
            if step[1]:
                await self.sleep_until(votes.ended_ns + step[1])
                engine = self.engine.inner
            while method == "attempt" and awaits_undo(engine, arguments):
                if now_ns() >= started_ns + timeout_ns:
                    return result
                await self.sleep_until(now_ns() + UNDO_POLL_NS)
            sender = self._loop_engine_for(engine)

    async def attempt(self, votes: Votes, *arguments: Any) -> bool:
        """See `redbolt._redis.engine.LoopConnections.attempt`."""
        if await self.run(self._current_sender(), "attempt", votes, arguments, retry_timeout_ns(arguments)):
            return True
        if (undo := undo_after_failover(self.engine, votes, arguments)) is not None:
            await self.request(*undo)
        return False

    async def request(
        self,
        votes: Votes,
        command: Command,
        key: bytes,
        args: tuple[bytes, ...],
        quorum: int,
        node_timeout_ns: EncodedTimeout,
        maybe_written: int = -1,
    ) -> None:
        """See `redbolt._redis.engine.LoopConnections.request`."""
        command = CLUSTER_COMMANDS.get(command.index, command)
        arguments = command, key, args, quorum, node_timeout_ns, maybe_written
        await self.run(self._current_sender(), "request", votes, arguments, node_timeout_ns)

    def _current_sender(self) -> LoopEngine:
        return self._loop_engine_for(self.engine.inner)

    def cancel(self, votes: Votes) -> None:
        """Do nothing: `run` already cleans up after a cancelled request."""

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """See `redbolt._redis.engine.Engine.undo`."""
        command = CLUSTER_COMMANDS.get(command.index, command)
        self._current_sender().undo(key, token, maybe_written, command, extra)
        self.engine.undo_on_target(key, token, maybe_written, command, extra)

    def post(self, command: Command, *others: Any) -> None:
        """See `redbolt._redis.engine.Engine.post`."""
        self._current_sender().post(CLUSTER_COMMANDS.get(command.index, command), *others)

    def wake_event(self) -> Any:
        """Create a wake event that a task can await."""
        return self._current_sender().wake_event()

    def dispatcher(self, method: str) -> Dispatcher:
        """Return the notification dispatcher for the server that now owns the slot."""
        return self._current_sender().dispatcher(method)

    @staticmethod
    def close() -> None:
        """Do nothing: the loop closes its connections to the servers separately."""

    end = close
