"""How callers use a `SlotEngine`: the fast path, key trackers, and the tasks of an event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

from redbolt._base.clock import now_ns
from redbolt._engine.cluster import UNDO_PAUSE_NS, SlotEngine, awaits_undo, patience_ns
from redbolt._engine.contract import TRACKING_LOST, AttemptArguments, Engine, Event, FastPath, Votes
from redbolt._engine.drivers import Tracker, WakeEvent
from redbolt._redis.commands import IN_CLUSTER, RELEASE, Command
from redbolt._redis.quorum import UNDECIDED
from redbolt._redis.server_errors import MOVE_NS

if TYPE_CHECKING:
    from redbolt._engine.event_loop import Loop, LoopEngine

__all__ = ["SlotFastPath", "SlotLoopEngine", "SlotTracker"]


class SlotFastPath:
    """The fast path of the server that has the slot; see `redbolt._engine.FastPath`."""

    __slots__ = ("_engine", "_inner", "_make", "_path", "arguments")

    def __init__(self, engine: SlotEngine, make: Callable[..., FastPath], arguments: tuple[Any, ...]) -> None:
        """``make`` returns the fast path of an engine, with these arguments."""
        self._engine = engine
        self._make = make
        *others, delete, delete_latch = arguments
        self.arguments = (*others, IN_CLUSTER.get(delete.index, delete), delete_latch)
        self._inner = engine.inner
        self._path = make(self._inner, *self.arguments)

    def _follow(self) -> None:
        self._inner = self._engine.inner
        self._path = self._make(self._inner, *self.arguments)

    def acquire(self, votes: Votes, token: bytes | None = None, *label: Any) -> bool | None:
        engine = self._engine
        if self._inner is not engine.inner:
            self._follow()
        granted = self._path.acquire(votes, token, *label)
        if granted is False and votes.verdict == UNDECIDED:
            key, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, _, _ = self.arguments
            made = votes.token if token is None else token
            return engine.attempt_again(
                votes, key, made, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, -1
            )
        return granted

    def release(self, args: tuple[bytes, ...], maybe_written: int) -> Votes | Literal[True] | None:
        engine = self._engine
        if self._inner is not engine.inner:
            self._follow()
        votes = self._path.release(args, maybe_written)
        if votes is not None and votes is not True and votes.verdict == UNDECIDED:
            key, _, quorum, _, node_timeout_ns, _, _, delete, _ = self.arguments
            engine.round_again(votes, delete, key, args, quorum, node_timeout_ns, maybe_written)
        return votes


class SlotTracker:
    """A key tracker of the server that has the slot; see `redbolt._engine.drivers.Tracker`."""

    __slots__ = ("__weakref__", "_engine", "_has_moved", "_inner", "_open", "_tracker")

    def __init__(self, engine: SlotEngine, open_tracker: Callable[[Engine], Tracker]) -> None:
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


class _LoopTracker(SlotTracker):
    """The same for a task: `attempt` and `wait` are awaited."""

    __slots__ = ("_loop_engine",)

    def __init__(self, engine: SlotLoopEngine, open_tracker: Callable[[Engine], Tracker]) -> None:
        super().__init__(engine.engine, open_tracker)
        self._loop_engine = engine

    async def attempt(self, votes: Votes, *arguments: Any) -> bool:
        return bool(
            await self._loop_engine.run(self._follow(), "attempt", votes, arguments, patience_ns(arguments))
        )

    def cancel(self, votes: Votes) -> None:
        """Do nothing: a request that is cancelled ends by itself."""

    async def wait(self, until_ns: int, attempt: AttemptArguments | None = None) -> list[Event]:
        tracker = self._follow()
        return self._changes() or await tracker.wait(until_ns, attempt)


class SlotLoopEngine:
    """A `SlotEngine` for the tasks of one loop; see `redbolt._engine.event_loop.LoopEngine`."""

    def __init__(self, loop: Loop, engine: SlotEngine, of_loop: Callable[[Engine], LoopEngine]) -> None:
        """``of_loop`` returns the loop's part of another engine."""
        self.loop = loop
        self.engine = engine
        self.nodes = engine.nodes
        self._of_loop = of_loop
        self.votes = engine.votes
        self.pending = engine.pending
        self.unavailable = engine.unavailable
        self.key_id = engine.key_id
        self.sleep_until = loop.sleep_until

    async def run(
        self, there: Any, method: str, votes: Votes, arguments: tuple[Any, ...], limit_ns: int
    ) -> Any:
        """Make a request of the loop, and repeat it if a server has said where it belongs."""
        started_ns = 0
        while True:
            try:
                result = await getattr(there, method)(votes, *arguments)
            except BaseException:
                there.cancel(votes)
                raise
            started_ns = started_ns or votes.started_ns
            step = self.engine.next_try(votes, started_ns, limit_ns, MOVE_NS if method == "round" else 0)
            if step is None:
                return result
            engine = step[0]
            if step[1]:
                await self.sleep_until(votes.ended_ns + step[1])
                engine = self.engine.inner
            while method == "attempt" and awaits_undo(engine, arguments):
                if now_ns() >= started_ns + limit_ns:
                    return result
                await self.sleep_until(now_ns() + UNDO_PAUSE_NS)
            there = self._of_loop(engine)

    async def attempt(self, votes: Votes, *arguments: Any) -> bool:
        """As `redbolt._engine.LoopConnections.attempt`."""
        return bool(await self.run(self._there(), "attempt", votes, arguments, patience_ns(arguments)))

    async def round(self, votes: Votes, command: Command, *others: Any) -> None:
        """As `redbolt._engine.LoopConnections.round`."""
        arguments: tuple[Any, ...] = (IN_CLUSTER.get(command.index, command), *others)
        await self.run(self._there(), "round", votes, arguments, arguments[4])

    def _there(self) -> LoopEngine:
        return self._of_loop(self.engine.inner)

    def cancel(self, votes: Votes) -> None:
        """Do nothing: a request that is cancelled ends by itself."""

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """As `redbolt._engine.Engine.undo`."""
        command = IN_CLUSTER.get(command.index, command)
        self._there().undo(key, token, maybe_written, command, extra)
        self.engine.undo_on_its_way(key, token, maybe_written, command, extra)

    def post(self, command: Command, *others: Any) -> None:
        """As `redbolt._engine.Engine.post`."""
        self._there().post(IN_CLUSTER.get(command.index, command), *others)

    def wake_event(self) -> Any:
        """A new wake event for a task."""
        return self._there().wake_event()

    def tracker(self, tracking: bool, wake_event: WakeEvent) -> Tracker:
        """A key tracker for a task that waits at ``wake_event``."""
        return _LoopTracker(self, lambda engine: self._of_loop(engine).tracker(tracking, wake_event))  # type: ignore[arg-type]

    def close(self) -> None:
        """Do nothing: the loop closes its connections to the servers by themselves."""

    end = close
