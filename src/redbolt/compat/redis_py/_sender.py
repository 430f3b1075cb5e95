"""Sends the commands of a lock of redis-py through an engine, for the compat classes and for `install`.

An attempt and a question are generators of steps. They raise the error that redis-py would raise. After an
error they are repeated as often as the client's `Retry` says.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, TypeAlias, TypeVar

from redbolt._base.clock import now_ns
from redbolt._clients.client_types import is_cluster
from redbolt._engine import Settings, Votes
from redbolt._engine.drivers import Attempt, Operation, Round, Sender, Sleep, run, run_async
from redbolt._engine.event_loop import LoopEngine, loop_engine
from redbolt._holders.unanswered_release import Outcome, ReleaseEvidence, judge_release
from redbolt._operations.release import after_hang_up, hangs_up_again
from redbolt._redis.commands import ACQUIRE, ACQUIRE_FOREVER, RELEASE, TYPE, Command
from redbolt._redis.quorum import GRANTED, UNDECIDED
from redbolt._redis.server_errors import rejects
from redbolt.compat.redis_py._errors import BEHIND, error_of
from redbolt.compat.redis_py._library import REDIS, Library

__all__ = ["MOMENT_NS", "LockSender", "Question", "TaskSender", "ThreadSender", "has_own_encoder"]

T = TypeVar("T")
Arguments: TypeAlias = tuple[bytes, bytes, Settings, tuple[bytes, ...]]
Question: TypeAlias = tuple[Command, tuple[bytes, ...]]
"""A command, and its arguments after the key."""

_PAUSE_NS = 1_000_000
MOMENT_NS = 50_000_000
"""Time for a new connection, if the client retries without pauses."""


@lru_cache(maxsize=64)
def _settings(limit_ns: int, command: Command) -> Settings:
    """The settings of an attempt on one node, whose validity is not checked."""
    return Settings(0, 1, 0, limit_ns, command)


def has_own_encoder(client: Any) -> bool:
    """Whether ``get_encoder`` was replaced on a client or on its pool. The route checks their classes."""
    pool = getattr(client, "connection_pool", client)
    return "get_encoder" in getattr(client, "__dict__", ()) or "get_encoder" in vars(pool)


class LockSender:
    """What threads and tasks have in common.

    Attributes:
        redis, name, timeout: as in the library's lock.
        _limit_ns: how long a reply may take.
        _rejected_error: the token of a rejected release, which the engine may have repeated.
    """

    redis: Any
    name: Any
    timeout: Any
    _client_library: Library
    _lock_engine: Any
    _limit_ns: int
    _rejected_error: bytes | None = None
    _last_key: tuple[object, bytes] = (object(), b"")

    @property
    def _fault_type(self) -> type[Exception]:
        return self._client_library.fault

    def _encode_value(self, value: Any) -> bytes:
        if type(value) is bytes:
            return value
        source = self.redis
        pool = getattr(source, "connection_pool", None)  # a cluster client has none
        if pool is not None and type(value) is str and not has_own_encoder(source):
            option = pool.connection_kwargs.get
            return value.encode(option("encoding", "utf-8"), option("encoding_errors", "strict"))
        encoded = source.get_encoder().encode(value)
        return encoded if type(encoded) is bytes else bytes(encoded)

    def _server_key(self) -> bytes:
        """The key. In a cluster this also chooses the engine of its slot, so call it first."""
        last = self._last_key
        if last[0] is not self.name:
            self._last_key = last = (self.name, self._encode_value(self.name))
            if self._lock_engine.slot is not None:
                self._lock_engine = self._lock_engine.for_key(last[1])
        return last[1]

    # ---- attempts and questions ----

    def _attempt_arguments(self, token: bytes) -> Arguments:
        """The arguments of an attempt, after its votes."""
        command = ACQUIRE_FOREVER
        extra: tuple[bytes, ...] = ()
        if self.timeout:
            command = ACQUIRE
            extra = (b"%d" % int(self.timeout * 1000),)
        return self._server_key(), token, _settings(self._limit_ns, command), extra

    def _attempt_again(self, token: bytes, engine: Sender, after: Exception | None) -> Operation[bool]:
        """Try to set the key to a token that was sent before, perhaps ``after`` an error.

        False, without an attempt, while an earlier command may still delete the token: the lock could be
        taken from its holder. An interrupted attempt is undone.
        """
        arguments = self._attempt_arguments(token)
        if after is None or isinstance(after, self._client_library.exceptions.TimeoutError):
            yield from self._settle_writes(token, engine)
        else:  # the connection is closed; the next one sends pending undos first
            yield from self._wait_while(engine.unavailable, MOMENT_NS)

        if engine.pending(token):
            yield from self._ask_server((TYPE, ()), engine)  # raises unless the server answers
            if not (yield from self._wait_while(partial(engine.pending, token), MOMENT_NS)):
                return False

        votes = engine.votes()
        try:
            yield Attempt(votes, arguments)
        except BaseException:
            if votes.verdict == GRANTED:
                engine.undo(arguments[0], token)
            raise
        if votes.verdict == UNDECIDED:
            raise self._error_of(votes)
        return votes.verdict == GRANTED

    def _ask_server(
        self, question: Question, engine: Sender, votes: Votes | None = None
    ) -> Operation[Votes | None]:
        """Send a question. If ``votes`` of an undecided request are given, only handle these.

        Returns:
            The votes with the reply. None if another thread reads the reply, because the command was queued
            behind an unanswered write of the same token. Also None if a repeated release counts as done.
        """
        command, args = question
        if votes is None:
            votes = engine.votes()
            yield Round(votes, command, self._server_key(), args, 1, self._limit_ns)
            if votes.verdict != UNDECIDED:
                return votes

        if scripted := after_hang_up(question, votes):
            return (yield from self._repeat_release(scripted, engine, votes))

        cause = votes.outcomes()[0][1]
        if command.writes and cause.startswith(BEHIND) and (yield from self._settle_writes(args[0], engine)):
            return None
        if command is RELEASE and rejects(cause.encode()):
            self._rejected_error = args[0]
        raise self._error_of(votes)

    def _repeat_release(self, scripted: Question, engine: Sender, hung_up: Votes) -> Operation[Votes | None]:
        """Send a release again as a script, after the server has hung up on it. Returns as `_ask_server`.

        If the token is gone, the first request or the engine's undo may have deleted it, or the lock had been
        lost. Where `judge_release` leaves that open, the hang-up is raised, as redis-py would raise it.
        """
        votes = yield from self._ask_server(scripted, engine)
        if votes is not None and votes.deleted:
            return votes

        # A retry that had to follow the engine's undo would get no reply, and count as done.
        _, (token, *_) = scripted
        yield from self._settle_writes(token, engine)

        key_type = yield from self._ask_server((TYPE, ()), engine)
        is_undisputed = key_type is not None and key_type.outcomes()[0][1] == "none"
        if not is_undisputed:
            key = self._server_key()
            is_undisputed = yield from hangs_up_again(engine, key, token, hung_up, self._limit_ns)
        if (
            judge_release(ReleaseEvidence(False, is_repeat=True, is_undisputed=is_undisputed))
            is not Outcome.RELEASED
        ):
            raise self._error_of(hung_up)
        return None

    def _retry_steps(
        self, error: Exception, again: Callable[[Exception], Operation[T]]
    ) -> tuple[Any, Callable[[], Operation[T]]]:
        """The client's `Retry`, and the steps for each of its tries. The first has failed with ``error``,
        which is raised if the client does not retry.
        """
        retry = getattr(self.redis, "retry", None) if is_cluster(self.redis) else self.redis.get_retry()
        first = True
        if retry is None:
            raise error

        def once_more() -> Operation[T]:
            nonlocal error, first
            if first:
                first = False
                raise error
            try:
                return (yield from again(error))
            except self._fault_type as another:
                error = another
                raise

        # A copy, because a back-off may have state that other callers must not share.
        return copy.deepcopy(retry), once_more

    def _settle_writes(self, token: bytes, engine: Sender) -> Operation[bool]:
        """Wait until every earlier write of this token has a reply. False after the node timeout."""
        return self._wait_while(partial(engine.pending, token), self._limit_ns)

    def _wait_while(self, condition: Callable[[], object], node_timeout_ns: int) -> Operation[bool]:
        deadline_ns = now_ns() + node_timeout_ns
        while condition():
            if now_ns() >= deadline_ns:
                return False
            yield Sleep(now_ns() + _PAUSE_NS)
        return True

    def _error_of(self, votes: Votes) -> Exception:
        error = error_of(votes.outcomes()[0][1], self._lock_engine.nodes[0])
        if self._client_library is REDIS:
            return error
        theirs: Exception = getattr(self._client_library.exceptions, type(error).__name__)(*error.args)
        return theirs


class ThreadSender(LockSender):
    """Sends in the calling thread."""

    def _caller_engine(self) -> Any:
        return self._lock_engine

    def _run_steps(self, operation: Operation[T]) -> T:
        return run(operation, self._lock_engine)

    def _send_attempt(self, token: bytes) -> Votes | None:
        """Try once to set the key. None, without an attempt, if the token has a command pending."""
        arguments = self._attempt_arguments(token)
        engine = self._lock_engine
        if engine.pending(token):
            return None

        votes: Votes = engine.votes()
        try:
            engine.attempt(votes, *arguments)
        except BaseException:
            if votes.verdict == GRANTED:
                engine.undo(arguments[0], token)
            raise
        return votes

    def _finish_attempt(self, token: bytes, votes: Votes | None) -> bool:
        """Go on after `_send_attempt` has neither set the key nor found it taken."""
        attempt = partial(self._attempt_again, token, self._lock_engine)
        if votes is not None:
            return self._retry_after(self._error_of(votes), attempt)
        try:
            return self._run_steps(attempt(None))
        except self._fault_type as error:
            first = error
        return self._retry_after(first, attempt)

    def _send_once(self, question: Question, commands: bytes = b"") -> Votes:
        """Send a question, with a further packed command if there is one."""
        key = self._server_key()
        engine = self._lock_engine
        votes: Votes = engine.votes(commands, 1) if commands else engine.votes()
        engine.round(votes, question[0], key, question[1], 1, self._limit_ns)
        return votes

    def _send_question(self, question: Question, votes: Votes | None = None) -> Votes | None:
        """Send a question, unless its ``votes`` are given. Returns what `_ask_server` does."""
        votes = votes or self._send_once(question)
        if votes.verdict != UNDECIDED:
            return votes

        engine = self._lock_engine
        try:
            return self._run_steps(self._ask_server(question, engine, votes))
        except self._fault_type as error:
            first = error
        return self._retry_after(first, lambda after: self._ask_server(question, engine))

    def _retry_after(self, error: Exception, again: Callable[[Exception], Operation[T]]) -> T:
        """Retry after an error, as often as the client's `Retry` says, or raise the error."""
        retry, one_try = self._retry_steps(error, again)
        result: T = retry.call_with_retry(lambda: self._run_steps(one_try()), lambda error: None)
        return result


class TaskSender(LockSender):
    """Sends in the running event loop; see `ThreadSender`. An attempt that is cancelled is undone."""

    def _caller_engine(self) -> LoopEngine:
        return loop_engine(self._lock_engine)

    async def _run_steps(self, operation: Operation[T]) -> T:
        return await run_async(operation, self._caller_engine())

    async def _send_attempt(self, token: bytes) -> Votes | None:
        arguments = self._attempt_arguments(token)
        engine = loop_engine(self._lock_engine)
        if engine.pending(token):
            return None

        votes = engine.votes()
        try:
            await engine.attempt(votes, *arguments)
        except BaseException:
            engine.cancel(votes)
            if votes.verdict == GRANTED:
                engine.undo(arguments[0], token)
            raise
        return votes

    async def _finish_attempt(self, token: bytes, votes: Votes | None) -> bool:
        attempt = partial(self._attempt_again, token, self._caller_engine())
        if votes is not None:
            return await self._retry_after(self._error_of(votes), attempt)
        try:
            return await self._run_steps(attempt(None))
        except self._fault_type as error:
            first = error
        return await self._retry_after(first, attempt)

    async def _send_once(self, question: Question, commands: bytes = b"") -> Votes:
        key = self._server_key()
        engine = loop_engine(self._lock_engine)
        votes = engine.votes(commands, 1) if commands else engine.votes()
        try:
            await engine.round(votes, question[0], key, question[1], 1, self._limit_ns)
        except BaseException:
            engine.cancel(votes)
            raise
        return votes

    async def _send_question(self, question: Question, votes: Votes | None = None) -> Votes | None:
        votes = votes or await self._send_once(question)
        if votes.verdict != UNDECIDED:
            return votes

        engine = self._caller_engine()
        try:
            return await self._run_steps(self._ask_server(question, engine, votes))
        except self._fault_type as error:
            first = error
        return await self._retry_after(first, lambda after: self._ask_server(question, engine))

    async def _retry_after(self, error: Exception, again: Callable[[Exception], Operation[T]]) -> T:
        retry, one_try = self._retry_steps(error, again)
        result: T = await retry.call_with_retry(lambda: self._run_steps(one_try()), _go_on)
        return result


async def _go_on(error: Exception) -> None:
    """Do nothing before a retry."""
