"""The state of an event loop: its connections to the nodes, its timers, and its waiting tasks.

Everything that belongs to one event loop is kept by one `Loop`, which is an attribute of the event loop. No
longer-lived object refers strongly to either. When the event loop is gone, its tasks are gone, too, and its
connections are retired. The same happens when it is closed and another loop is used. Nothing waits on a
closed loop.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import weakref
from asyncio import AbstractEventLoop, Future, TimerHandle
from collections.abc import AsyncGenerator, Callable
from contextvars import Context
from functools import partial
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import now_ns, on_wake_sleepers
from redbolt._engine import (
    READABLE,
    TRACKING_LOST,
    WRITABLE,
    AttemptArguments,
    Engine,
    Event,
    LoopConnections,
    Votes,
    is_of_slot,
    on_close,
)
from redbolt._engine.shared_tracker import Listener, Members
from redbolt._redis.commands import ACQUIRE, Command

__all__ = [
    "Alarm",
    "Loop",
    "LoopEngine",
    "Tracker",
    "WakeEvent",
    "close",
    "current",
    "loop_engine",
    "task_and_engine",
]

_NEVER: Final = 1 << 62
_LONGEST_S: Final = 1.0  # a loop's clock may stop while the machine is suspended; the library's does not
_FEW: Final = 64
_LINGER_NS: Final = 10_000_000_000  # how long an unused key tracker is kept

_running_loop = asyncio._get_running_loop


class Alarm:
    """A callback at a time of the library's clock. It can be cancelled."""

    __slots__ = ("callback", "due_ns")

    def __init__(self, due_ns: int, callback: Callable[[], object] | None) -> None:
        self.due_ns = due_ns
        self.callback = callback


class Loop:
    """The state of one event loop."""

    __slots__ = (
        "__weakref__", "_alarms", "_cancelled", "_context", "_generator", "_numbers", "_rings", "_rings_ns",
        "_sleepers", "engines", "generation", "idle_mailboxes", "ref", "waiting",
    )  # fmt: skip

    def __init__(self, loop: AbstractEventLoop) -> None:
        self.ref = weakref.ref(loop)
        self.generation = process.generation
        self._context = Context()  # an empty context, not that of the first task
        self._alarms: list[tuple[int, int, Alarm]] = []
        self._numbers = itertools.count()
        self._cancelled = 0
        self._rings: TimerHandle | None = None
        self._rings_ns = _NEVER
        self._sleepers: dict[Future[None], Callable[[], bool] | None] = {}
        self.idle_mailboxes: list[Any] = []  # see `redbolt._waiting.mailbox`
        self.engines: dict[Engine, Any] = {}
        self.waiting: set[Future[Any]] = set()  # keeps futures and tasks that nothing else may refer to

    @property
    def loop(self) -> AbstractEventLoop | None:
        """The event loop; None if it is gone or closed."""
        loop = self.ref()
        return None if loop is None or loop.is_closed() else loop

    # ---- callbacks ----

    def future(self) -> Future[Any]:
        """A new future."""
        return self.ref().create_future()  # type: ignore[union-attr]

    def soon(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` now in the loop's thread; from another thread, schedule it there. Thread-safe."""
        loop = self.ref()
        if loop is None:
            return
        if _running_loop() is loop:
            callback()
            return
        try:
            loop.call_soon_threadsafe(callback, context=self._context)
        except RuntimeError:
            pass  # it is closed

    def after_turn(self, callback: Callable[[], object]) -> None:
        """Schedule ``callback`` for the end of this loop iteration."""
        self.ref().call_soon(callback, context=self._context)  # type: ignore[union-attr]

    def listen(self, fd: int, events: int, before: int, readable: Callable[[], Any], writable: Any) -> None:
        """Change the events that the loop watches on a descriptor."""
        loop = self.loop
        if loop is None:
            return
        if _running_loop() is not loop and loop.is_running():
            self.soon(lambda: self.listen(fd, events, before, readable, writable))
            return
        inside = self._context.copy().run
        changed = events ^ before
        try:
            if changed & READABLE:
                inside(loop.add_reader, fd, readable) if events & READABLE else loop.remove_reader(fd)
            if changed & WRITABLE:
                inside(loop.add_writer, fd, writable) if events & WRITABLE else loop.remove_writer(fd)
        except RuntimeError:  # uvloop saw a socket error and stopped watching: read the error
            loop.call_soon(readable, context=self._context)

    # ---- timers ----

    def at(self, due_ns: int, callback: Callable[[], object]) -> Alarm:
        """Call ``callback`` when the library's clock reads ``due_ns``. Only in the loop's thread, and not
        from within a call to the loop.
        """
        alarm = Alarm(due_ns, callback)
        heapq.heappush(self._alarms, (due_ns, next(self._numbers), alarm))
        if due_ns < self._rings_ns:
            self._set()
        return alarm

    def cancel(self, alarm: Alarm) -> None:
        """Cancel an alarm."""
        if alarm.callback is None:
            return
        alarm.callback = None
        self._cancelled += 1
        if self._cancelled > _FEW and 2 * self._cancelled > len(self._alarms):
            self._alarms = [entry for entry in self._alarms if entry[2].callback is not None]
            heapq.heapify(self._alarms)
            self._cancelled = 0

    def _set(self) -> None:
        """Set the loop's timer for the next alarm."""
        if self._rings is not None:
            self._rings.cancel()
            self._rings = None
        self._rings_ns = _NEVER
        loop = self.loop
        if not self._alarms or loop is None:
            return
        self._rings_ns = self._alarms[0][0]
        left_s = min(max(0.0, (self._rings_ns - now_ns()) / 1e9), _LONGEST_S)
        self._rings = loop.call_later(left_s, self._ring, context=self._context)

    def _ring(self) -> None:
        now, newest = now_ns(), next(self._numbers)  # alarms set from now on run next time
        alarms = self._alarms
        self._rings_ns = -1  # an alarm set in a callback does not set the loop's timer
        try:
            while alarms and alarms[0][1] < newest and (alarms[0][0] <= now or not alarms[0][2].callback):
                alarm = heapq.heappop(alarms)[2]
                callback, alarm.callback = alarm.callback, None
                if callback is None:
                    self._cancelled -= 1
                else:
                    callback()
                alarms = self._alarms
        finally:
            self._set()

    def run_timers(self) -> None:
        """Run due timers and check the conditions of sleeping tasks: the clock was moved, or a condition may
        have changed.
        """
        for future, unless in list(self._sleepers.items()):
            if not future.done() and unless is not None and unless():
                future.set_result(None)
        self._ring()

    async def sleep_until(self, until_ns: int, unless: Callable[[], bool] | None = None) -> None:
        """Sleep until the clock reads ``until_ns``, or until ``unless()`` is true after a
        `redbolt._base.clock.wake_sleepers`.
        """
        while now_ns() < until_ns and not (unless is not None and unless()):
            future: Future[None] = self.future()
            alarm = self.at(until_ns, lambda future=future: _wake(future))  # type: ignore[misc]
            self._sleepers[future] = unless
            try:
                await future
            finally:
                del self._sleepers[future]
                self.cancel(alarm)

    # ---- connections ----

    def close(self) -> None:
        """Retire the loop's connections; later requests open new ones. Only in the loop's thread, or while
        the loop does not run.
        """
        while self.idle_mailboxes:
            self.idle_mailboxes.pop().close()
        for engine in list(self.engines.values()):
            engine.close()

    def close_at_shutdown(self) -> None:
        """Retire the connections when the loop shuts down: `asyncio.run` closes all asynchronous generators,
        and this registers one.
        """
        if getattr(self.ref(), "_asyncgens_shutdown_called", False):
            return
        self._generator = generator = _closing(weakref.ref(self))
        try:
            generator.__anext__().send(None)  # run it to its yield
        except StopIteration:
            pass

    def end(self) -> None:
        """Retire the connections for good: the loop does not run any more."""
        engines = list(self.engines.values())
        self.engines.clear()
        self.idle_mailboxes.clear()
        for engine in engines:
            engine.end()


async def _closing(known: weakref.ref[Loop]) -> AsyncGenerator[None, None]:
    try:
        yield
    finally:
        loop = known()
        if loop is not None:
            loop.close()


def _wake(future: Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class WakeEvent:
    """An event that a task waits for, and that any thread may set. See `redbolt._engine.WakeEvent`."""

    __slots__ = ("_future", "_loop", "_open")

    def __init__(self, loop: Loop) -> None:
        self._loop = weakref.ref(loop)
        self._open = False
        self._future: weakref.ref[Future[None]] | None = None

    def wake(self) -> None:
        """End the current wait, or else the next one."""
        self._open = True
        if self._future is not None:
            loop = self._loop()
            if loop is not None:
                loop.soon(self._end_wait)

    def _end_wait(self) -> None:
        future = None if self._future is None else self._future()
        if future is not None and not future.done():
            future.set_result(None)

    async def wait(self, until_ns: int) -> bool:
        """Wait until it is woken (True), or until the clock reads ``until_ns`` (False)."""
        if not self._open and (until_ns >= _NEVER or now_ns() < until_ns):
            loop = self._loop()
            assert loop is not None  # the loop runs
            future = loop.future()
            loop.waiting.add(future)
            self._future = weakref.ref(future)
            alarm = loop.at(until_ns, self._end_wait) if until_ns < _NEVER else None
            try:
                if not self._open:  # another thread may have called `wake` since the first check
                    await future
            finally:
                self._future = None
                loop.waiting.discard(future)
                if alarm is not None:
                    loop.cancel(alarm)
        opened, self._open = self._open, False
        return opened


class LoopAdapter:
    """The event loop's interface for `LoopConnections`; see `redbolt._engine.LoopAdapter`."""

    def __init__(self, loop: Loop, notify: Callable[[int, int, int, int], object]) -> None:
        self._loop = loop
        self.future = loop.future
        self.notify = notify
        self._registered: dict[int, tuple[int, int]] = {}
        self._alarm = Alarm(_NEVER, None)
        self._connections: LoopConnections | None = None
        self._flush: Callable[[], object] = _nothing

    def serve(self, connections: LoopConnections) -> None:
        """Serve these connections from now on."""
        self._connections = connections
        self._flush = connections.flush

    def listen(self, index: int, fd: int, events: int) -> None:
        """Call the connections when the descriptor is ready for ``events``."""
        known, before = self._registered.get(index, (-1, 0))
        connections = self._connections
        if connections is None:
            return
        if not events:
            # Remove both events: an interrupted call may have left either.
            self._loop.listen(fd, 0, READABLE | WRITABLE, _nothing, _nothing)
            if known == fd:
                del self._registered[index]
        elif known != fd or events != before:
            before = before if known == fd else 0
            self._loop.listen(
                fd, events, before, partial(connections.read, index), partial(connections.write, index)
            )
            self._registered[index] = fd, events

    def flush_soon(self) -> None:
        """Send the requests of this loop iteration at its end."""
        self._loop.after_turn(self._flush)

    def run_timers_by(self, due_ns: int) -> None:
        """Run the connections' timers at ``due_ns`` or earlier."""
        alarm = self._alarm
        if alarm.callback is not None:
            if alarm.due_ns <= due_ns:
                return
            self._loop.cancel(alarm)
        self._alarm = self._loop.at(due_ns, self.run_timers)

    def wake(self) -> bool:
        """Run the connections' timers soon; False if the loop does not run."""
        self._loop.soon(self.run_timers)
        loop = self._loop.loop
        return loop is not None and loop.is_running()

    def run_timers(self) -> None:
        """Run the connections' timers."""
        if self._connections is not None:
            self._connections.run_timers()

    def end(self) -> None:
        """Make no further calls to the connections."""
        self._connections = None
        self._flush = _nothing
        if self._alarm.callback is not None:
            self._loop.cancel(self._alarm)


def _nothing(*anything: object) -> None:
    pass


class LoopEngine:
    """An engine for the tasks of one loop: its requests are futures and never block."""

    __slots__ = (
        "__weakref__",
        "_adapter",
        "_boards",
        "_connections",
        "attempt",
        "cancel",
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
        self._boards: dict[bool, _Board] = {}
        self._begin()
        self.votes = engine.votes
        self.pending = engine.pending
        self.unavailable = engine.unavailable
        self.key_id = engine.key_id
        self.sleep_until = loop.sleep_until

    def _begin(self) -> None:
        """Create the loop's connections. They are opened at their first use."""
        self._adapter = adapter = LoopAdapter(self.loop, _nothing)
        self._connections = connections = self.engine.loop_connections(adapter)
        adapter.serve(connections)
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
            board = self._boards[tracking] = _Board(self.loop, self.engine, tracking)
        return Tracker(board, wake_event)

    def close(self) -> None:
        """Retire the connections; later requests open new ones."""
        connections, adapter = self._connections, self._adapter
        self._begin()
        self._retire(connections, adapter)

    def end(self) -> None:
        """Retire the connections for good."""
        self._retire(self._connections, self._adapter)

    def _retire(self, connections: LoopConnections, adapter: LoopAdapter) -> None:
        connections.close()
        adapter.end()
        for board in self._boards.values():
            board.close()


class _Board:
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

    def __init__(self, board: _Board, wake_event: WakeEvent) -> None:
        super().__init__(board, wake_event)
        self._tried = b"", 0, 0  # the key, the nodes and the node timeout

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        lease_ms: int,
        quorum: int,
        drift_ns: int,
        node_timeout_ns: int,
        command: Command = ACQUIRE,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> Future[bool]:
        """Make an attempt on the tracker's connections, so that the nodes also report changes of the key."""
        self._expect(key)
        self._tried = key, nodes, node_timeout_ns
        connections: LoopConnections = self._board.loop_connections()
        return connections.attempt(
            votes, key, token, lease_ms, quorum, drift_ns, node_timeout_ns, command, extra, nodes
        )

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


_NAME: Final = "_redbolt"  # attribute of the event loop, so that both are freed together
_loops: weakref.WeakSet[Loop] = weakref.WeakSet()


def current() -> Loop:
    """The `Loop` of the running event loop.

    Raises:
        RuntimeError: no event loop runs.
    """
    loop = asyncio.get_running_loop()
    found: Loop | None = getattr(loop, _NAME, None)
    if found is None or found.generation != process.generation:
        _sweep()
        found = Loop(loop)
        setattr(loop, _NAME, found)
        _loops.add(found)
        found.close_at_shutdown()
    return found


def loop_engine(engine: Engine) -> LoopEngine:
    """The engine for the tasks of the running loop."""
    loop = current()
    found: Any = loop.engines.get(engine)
    if found is None and is_of_slot(engine):
        from redbolt._engine.slot_calls import SlotLoopEngine  # here: few programs need it

        found = loop.engines[engine] = SlotLoopEngine(loop, engine, loop_engine)
    elif found is None:
        found = loop.engines[engine] = LoopEngine(loop, engine)
    return found  # type: ignore[no-any-return]


def task_and_engine(engine: Engine) -> tuple[asyncio.Task[Any] | None, Any]:
    """The running task and `loop_engine`, or two Nones. It asks for the loop only once: before Python 3.12
    that is a system call.
    """
    loop = _running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    if task is None:
        return None, None
    ours = getattr(loop, _NAME, None)
    found = None if ours is None or ours.generation != process.generation else ours.engines.get(engine)
    return task, found or loop_engine(engine)


async def close() -> None:
    """Close the connections of the running loop. Locks that are held expire with their lease. Pending undos
    are already being sent and need not be awaited.
    """
    current().close()


def _sweep() -> None:
    """Retire the connections of loops that are closed but still referenced."""
    for loop in list(_loops):
        if loop.loop is None:
            _loops.discard(loop)
            loop.end()


def _close() -> None:
    """Retire the connections of all loops, when all engines are closed."""
    _sweep()
    running = _running_loop()
    for loop in list(_loops):
        there = loop.loop
        if there is not None and there is not running and there.is_running():
            loop.soon(loop.close)
        else:
            loop.close()


def _run_all_timers() -> None:
    for loop in list(_loops):
        loop.soon(loop.run_timers)


on_close(_close)
on_wake_sleepers(_run_all_timers)
process.on_fork(_loops.clear)
