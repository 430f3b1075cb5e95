"""Runs lock operations in threads (`run`) and in event loops (`run_async`). An operation is a generator that
yields I/O steps. The driver performs each step and sends the result back into the generator.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from types import BuiltinFunctionType
from typing import Any, Final, NamedTuple, Protocol, final

from redbolt._base.clock import sleep_until
from redbolt._base.greenlets import warn_if_wait_blocks_greenlets
from redbolt._redis.clients.node import Node
from redbolt._redis.clients.valkey_errors import DEFAULT_ERRORS, Errors
from redbolt._redis.engine.contract import Engine, Votes
from redbolt._redis.engine.settings import AttemptSettings
from redbolt._redis.protocol.commands import ACQUIRE, COMMANDS, HAND_OFF, RELEASE, Command
from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = [
    "FENCE_COMMAND_COUNT",
    "MAX_WAIT_SLICE_NS",
    "Attempt",
    "LockSpec",
    "Operation",
    "Request",
    "RequestFields",
    "RunNested",
    "Sender",
    "Sleep",
    "Step",
    "Wait",
    "WakeEvent",
    "request_from",
    "run",
    "run_async",
]

FENCE_COMMAND_COUNT: Final = 4
"""The number of pipelined commands that `LockSpec.pack_fence_commands` returns to increment the fencing
counter.
"""

MAX_WAIT_SLICE_NS: Final = 1_000_000_000
"""The longest single wait of a thread. Asynchronous exceptions are only delivered between waits."""

type AttemptArguments = tuple[bytes, bytes | None, AttemptSettings, tuple[bytes, ...]]


class Sender(Protocol):
    """The methods that an operation may call on an engine or a loop engine. None of them blocks."""

    @property
    def nodes(self) -> tuple[Node, ...]: ...
    def votes(self, commands: bytes = b"", count: int = 0) -> Votes: ...
    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None: ...
    def post(
        self, command: Command, key: bytes, args: tuple[bytes, ...], maybe_written: int = -1
    ) -> None: ...
    def pending(self, token: bytes) -> bool: ...
    def has_deleted(self, key: bytes, token: bytes, since_ns: int) -> bool: ...
    def unavailable(self) -> int: ...
    def wake_event(self) -> WakeEvent: ...


class AsyncSender(Protocol):
    """The loop engine methods that `run_async` calls."""

    @property
    def attempt(self) -> Callable[..., Awaitable[bool]]: ...
    @property
    def request(self) -> Callable[..., Awaitable[None]]: ...
    def cancel(self, votes: Votes) -> None: ...
    async def sleep_until(self, until_ns: int) -> None: ...


class WakeEvent(Protocol):
    """An event that a thread or task waits on; a task has to await `wait`. See
    `redbolt._redis.engine.WakeEvent`.
    """

    def wait(self, until_ns: int) -> Any: ...
    def wake(self) -> None: ...


class LockSpec(NamedTuple):
    """The key and settings that all acquire attempts of a lock share; see `redbolt._redis.engine.Settings`.

    ``redis_type`` is the key's Redis type. ``new_token`` creates the token for each attempt; if it is None,
    the engine does. ``hand_off`` is the command that replaces the key's token with the next holder's.
    ``channel`` is the pub/sub channel on which a release is published, or empty. ``fence`` is the key of the
    fence counter, or empty, and ``pack_fence_commands`` packs the commands that increment it. ``retry_ns`` is
    the polling interval for a lock whose key does not show whether it is free, and 0 for other locks.
    ``methods`` are the waiting methods in order of preference, or empty for the defaults. ``has_queue`` is
    whether waiters join the server-side queue. ``errors`` are the exception classes that the lock raises.
    ``reads`` is a packed command to pipeline with each attempt, or empty. ``is_channel_private`` is whether
    ``channel`` belongs to a single wait, and gets no messages afterwards.
    """

    key: bytes
    lease_ms: int
    quorum: int
    drift_ns: int
    node_timeout_ns: EncodedTimeout
    command: Command = ACQUIRE
    extra: tuple[bytes, ...] = ()
    redis_type: str = "string"
    new_token: Callable[[], bytes] | None = None
    hand_off: Command | None = HAND_OFF
    channel: bytes = b""
    fence: bytes = b""
    pack_fence_commands: Callable[[], bytes] | None = None
    retry_ns: int = 0
    methods: tuple[str, ...] = ()
    has_queue: bool = False
    errors: Errors = DEFAULT_ERRORS
    reads: bytes = b""
    is_channel_private: bool = False

    def votes(self, engine: Sender, commands: bytes = b"", count: int = 0) -> Votes:
        """Create the `Votes` for an acquire attempt, including the commands to pipeline after it."""
        if self.reads:
            commands, count = self.reads + commands, 1 + count
        if self.pack_fence_commands is not None:
            commands, count = self.pack_fence_commands() + commands, FENCE_COMMAND_COUNT + count
        return engine.votes(commands, count) if count else engine.votes()

    def arguments(self, token: bytes | None) -> AttemptArguments:
        """Return the `Engine.attempt` arguments that follow ``votes``. If ``token`` is None, a new token is
        generated, either here or by the engine.
        """
        if token is None and self.new_token is not None:
            token = self.new_token()
        return self.key, token, self, self.extra

    def undo(self, engine: Sender, token: bytes, maybe_written: int) -> None:
        """Undo a successful acquire attempt by deleting its token, without waiting for replies."""
        engine.undo(self.key, token, maybe_written, COMMANDS[self.command.undo], self.extra)


@final
class Attempt(NamedTuple):
    """Try once to acquire the lock; the result is in ``votes``. ``nodes`` is a bitmask of nodes to ask."""

    votes: Votes
    arguments: AttemptArguments
    nodes: int = -1


@final
class Request(NamedTuple):
    """Run a command on all nodes; the result is in ``votes``."""

    votes: Votes
    command: Command
    key: bytes
    args: tuple[bytes, ...]
    quorum: int
    node_timeout_ns: EncodedTimeout
    maybe_written: int = -1

    def only_for(self, indices: list[int], node_count: int) -> Request:
        """Return this request for only some of the nodes, of which a whole quorum must vote yes. The quorum
        is raised, since the others count as a yes; see rule 22 of `redbolt._redis.engine.contract`.
        """
        nodes = sum(1 << index for index in indices)
        return self._replace(maybe_written=nodes, quorum=self.quorum + node_count - len(indices))


@final
class Wait(NamedTuple):
    """Wait on a wake event until it is woken, or until the clock reads ``until_ns``."""

    wake_event: WakeEvent
    until_ns: int


@final
class Sleep(NamedTuple):
    """Sleep until the clock reads ``until_ns``."""

    until_ns: int


@final
class RunNested(NamedTuple):
    """Run a nested operation to completion with a different sender, and return its result."""

    sender: Any
    operation: Operation[Any]


type RequestFields = tuple[Votes, Command, bytes, tuple[bytes, ...], int, int, int]
"""All fields of a `Request`, which are the arguments of `redbolt._redis.engine.Engine.request`."""

request_from: Final[Callable[[RequestFields], Request]] = partial(tuple.__new__, Request)
"""Creates a `Request` without a Python call. This speeds up the "take", "transaction" and "RateLimiter"
instruction-count benchmarks.
"""

type Step = Attempt | Request | Wait | Sleep | RunNested
type Operation[T] = Generator[Step, Any, T]
"""A generator that yields I/O steps and returns a result. The value sent back depends on the step's type."""


def run[T](operation: Operation[T], engine: Engine) -> T:
    """Run an operation to completion in this thread.

    An exception that interrupts a step is thrown into the operation, so that it can undo what was sent.
    """
    try:
        step = next(operation)
        while True:
            try:
                outcome: object = None
                if type(step) is Request:
                    # Pass the fields one by one: *step would copy the tuple, which measurably slows the
                    # "take" instruction-count benchmarks.
                    engine.request(
                        step.votes,
                        step.command,
                        step.key,
                        step.args,
                        step.quorum,
                        step.node_timeout_ns,
                        step.maybe_written,
                    )
                elif type(step) is Attempt:
                    key, token, settings, extra = step.arguments
                    outcome = engine.attempt(step.votes, key, token, settings, extra, step.nodes)
                elif type(step) is Wait:
                    if type(time.sleep) is not BuiltinFunctionType:  # saves a call if nothing is patched
                        warn_if_wait_blocks_greenlets()
                    step.wake_event.wait(step.until_ns)
                elif type(step) is RunNested:
                    outcome = run(step.operation, step.sender)
                else:
                    sleep_until(step.until_ns)
            except BaseException as error:
                step = operation.throw(error)
            else:
                step = operation.send(outcome)
    except StopIteration as end:
        result: T = end.value
        return result
    except BaseException:
        operation.close()
        raise


async def run_async[T](operation: Operation[T], engine: AsyncSender) -> T:
    """Run an operation to completion in the running task.

    A cancellation is thrown into the operation, as `run` does with an interrupt.
    """
    try:
        step = next(operation)
        while True:
            outcome: object = None
            try:
                if isinstance(step, Request):
                    await engine.request(*step)
                elif isinstance(step, Attempt):
                    outcome = await engine.attempt(step.votes, *step.arguments, step.nodes)
                elif isinstance(step, Wait):
                    await step.wake_event.wait(step.until_ns)
                elif isinstance(step, RunNested):
                    outcome = await run_async(step.operation, step.sender)
                else:
                    await engine.sleep_until(step.until_ns)
            except BaseException as error:
                if isinstance(step, Request | Attempt):
                    engine.cancel(step.votes)
                step = operation.throw(error)
            else:
                step = operation.send(outcome)
    except StopIteration as end:
        result: T = end.value
        return result
    except BaseException:
        operation.close()
        raise
