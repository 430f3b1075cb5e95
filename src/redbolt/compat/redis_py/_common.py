"""The common part of the locks for threads and for asyncio: their commands, and how replies are interpreted.

An attempt and a question are generators of steps. They raise the error that redis-py would raise. After an
error they are repeated as often as the client's `Retry` says. A plan yields the calls that put its questions;
see `redbolt._holders.calls`.
"""

from __future__ import annotations

import copy
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, ClassVar, Generic, Literal, TypeAlias, TypeVar

from redis import ConnectionPool, Redis
from redis.exceptions import LockError, LockNotOwnedError

from redbolt._base.clock import now_ns
from redbolt._base.redirects import redirect, redirects
from redbolt._base.tokens import fresh_token
from redbolt._engine import Settings, Votes
from redbolt._engine.drivers import Attempt, Operation, Round, Sender, Sleep
from redbolt._holders.unanswered_release import Finding, Outcome, judge_release
from redbolt._operations.release import after_hang_up, hangs_up_again
from redbolt._redis.commands import (
    ACQUIRE,
    ACQUIRE_FOREVER,
    ADD_TIME,
    IS_OWNER,
    RELEASE,
    SET_TIME,
    TYPE,
    Command,
)
from redbolt._redis.quorum import GRANTED, UNDECIDED
from redbolt._redis.server_errors import rejects
from redbolt.compat.redis_py._errors import BEHIND, error_of
from redbolt.compat.redis_py._library import REDIS, SCRIPTS, hand_to_own_lock, library_for
from redbolt.compat.redis_py._route import route_for

__all__ = ["Common", "Question", "random_token"]

C = TypeVar("C")
T = TypeVar("T")
Arguments: TypeAlias = tuple[bytes, bytes, Settings, tuple[bytes, ...]]
Question: TypeAlias = tuple[Command, tuple[bytes, ...]]
"""A command, and its arguments after the key."""
Plan: TypeAlias = Generator[Callable[[], Any], Any, T]

_PAUSE_NS = 1_000_000
_MOMENT_NS = 50_000_000  # time for a new connection, if the client retries without pauses
_NO_KEY = (object(), b"")
_VARIANT = bytes.maketrans(b"0123456789abcdef", b"89ab" * 4)  # a random digit to a digit of a UUID's variant
_WRONGTYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
_STOCK_ENCODERS = [
    method
    for method in (Redis.get_encoder, ConnectionPool.get_encoder)
    if getattr(method, "__globals__", {}).get("__package__") == "redis"  # not patched before this import
]
"""redis-py's own methods. What their encoder does to a string is known without creating one."""


def _text(command: Command) -> str:
    """The script of a command as text."""
    body = command.variants[-1][1]
    assert isinstance(body, bytes)
    return body.decode()


_RELEASE = _text(RELEASE)
_EXTEND = _text(ADD_TIME)
_REACQUIRE = _text(SET_TIME)
_OURS = {"lua_release": _RELEASE, "lua_extend": _EXTEND, "lua_reacquire": _REACQUIRE}


@lru_cache(maxsize=64)
def _settings(limit_ns: int, command: Command) -> Settings:
    """The settings of an attempt on one node, whose validity is not checked."""
    return Settings(0, 1, 0, limit_ns, command)


def random_token() -> bytes:
    """A UUID of version 4 in hexadecimal, as ``uuid4().hex`` gives it, but faster."""
    digits = fresh_token()
    return b"%b4%b%c%b" % (digits[:12], digits[13:16], _VARIANT[digits[16]], digits[17:])


class Common(ABC, Generic[C]):
    """The attributes, override points and plans of both locks."""

    lua_release: Any = None
    lua_extend: Any = None
    lua_reacquire: Any = None

    LUA_RELEASE_SCRIPT: str = _RELEASE
    LUA_EXTEND_SCRIPT: str = _EXTEND
    LUA_REACQUIRE_SCRIPT: str = _REACQUIRE

    _client_name: ClassVar[str]
    _for_asyncio: ClassVar[bool]
    _send_question: Callable[[Question], Any]
    _rejected_error: bytes | None = None
    """The token of a rejected release, which the engine may have repeated."""

    def __init__(
        self,
        redis: C,
        name: str | bytes,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        *,
        engine: str | None = None,
    ) -> None:
        route = route_for(redis, self._for_asyncio, engine)
        if route is None:
            library = library_for(redis, self._for_asyncio)
            if library is None:
                raise TypeError(f"this lock needs a {self._client_name}, not {type(redis).__name__}")
            hand_to_own_lock(
                self,
                library,
                self._redbolt_class(),
                redis,
                name=name,
                timeout=timeout,
                sleep=sleep,
                blocking=blocking,
                blocking_timeout=blocking_timeout,
                thread_local=thread_local,
                raise_on_release_error=raise_on_release_error,
            )
            redirect(self)
            return

        library, self._lock_engine, self.engine_choice, self._limit_ns, _ = route
        self._client_library = library
        self._fault_type: type[Exception] = library.fault
        self.redis: Any = redis
        if library is not REDIS:
            self.valkey = redis

        self.name: Any = name
        self.timeout: Any = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = bool(thread_local)
        self.raise_on_release_error = raise_on_release_error

        self.local: Any = threading.local() if self.thread_local else SimpleNamespace()
        self.local.token = None
        self._last_key = _NO_KEY
        self.register_scripts()
        if redirects:
            redirect(self)

    @classmethod
    @abstractmethod
    def _redbolt_class(cls) -> type:
        """`Lock` or `AsyncLock`: this class or its base class."""

    def register_scripts(self) -> None:
        """Register the scripts that this class does not have yet, with ``redis.register_script``. If the
        class has those of the other library, the lock gets its own.
        """
        cls = type(self)
        for name, ours in _OURS.items():
            script = getattr(cls, name)
            text = getattr(cls, f"{name.upper()}_SCRIPT")
            # A subclass may have its own text although the script of the base class is already registered.
            if script is None or (text != ours and getattr(script, "script", None) == ours):
                setattr(cls, name, self.redis.register_script(text))
            elif (module := type(script).__module__) in SCRIPTS and module != self._client_library.scripts:
                # A script loads itself only after the NoScriptError of its own library.
                setattr(self, name, self.redis.register_script(script.script))

    # ---- names and tokens ----

    def _encode_value(self, value: Any) -> bytes:
        if type(value) is bytes:
            return value
        source = self.redis.connection_pool if self._for_asyncio else self.redis
        if type(value) is str and getattr(source.get_encoder, "__func__", None) in _STOCK_ENCODERS:
            pool = source.connection_pool
            if getattr(pool.get_encoder, "__func__", None) in _STOCK_ENCODERS:
                option = pool.connection_kwargs.get
                return value.encode(option("encoding", "utf-8"), option("encoding_errors", "strict"))
        encoded = source.get_encoder().encode(value)
        return encoded if type(encoded) is bytes else bytes(encoded)

    def _server_key(self) -> bytes:
        last = self._last_key
        if last[0] is not self.name:
            self._last_key = last = (self.name, self._encode_value(self.name))
        return last[1]

    def _forget_token(self, token: Any) -> None:
        """Clear a token that was released, unless another acquire has set its own by now."""
        if self.local.token == token:
            self.local.token = None

    # ---- errors ----

    def _check_extendable(self, what: str) -> None:
        if self.local.token is None:
            raise self._lock_error(LockError, f"Cannot {what} an unlocked lock")
        if self.timeout is None:
            raise self._lock_error(LockError, f"Cannot {what} a lock with no timeout")

    def _lock_error(self, kind: type[LockError], message: str) -> LockError:
        error: LockError = getattr(self._client_library.exceptions, kind.__name__)(message)
        is_named = not (self._for_asyncio and self._client_library.is_older)
        error.message = message
        error.lock_name = self.name if is_named else None
        return error

    # ---- replaced scripts ----

    def _replaced_script(self, name: str) -> Any:
        """The script or callable that replaces the one of this class. None if it was not replaced."""
        script = getattr(self, name)
        return None if script is None or getattr(script, "script", None) == _OURS[name] else script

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
            yield from self._wait_while(engine.unavailable, _MOMENT_NS)

        if engine.pending(token):
            yield from self._ask_server((TYPE, ()), engine)  # raises unless the server answers
            if not (yield from self._wait_while(partial(engine.pending, token), _MOMENT_NS)):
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
        if judge_release(Finding(False, is_repeat=True, is_undisputed=is_undisputed)) is not Outcome.RELEASED:
            raise self._error_of(hung_up)
        return None

    def _retry_steps(
        self, error: Exception, again: Callable[[Exception], Operation[T]]
    ) -> tuple[Any, Callable[[], Operation[T]]]:
        """The client's `Retry`, and the steps for each of its tries. The first has failed with ``error``,
        which is raised if the client does not retry.
        """
        retry = self.redis.get_retry()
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

    # ---- plans ----

    def _extend_plan(self, additional_time: float, replace_ttl: bool) -> Plan[Literal[True]]:
        token = self.local.token
        ms = int(additional_time * 1000)
        replace = "1" if replace_ttl else "0"
        if (script := self._replaced_script("lua_extend")) is not None:
            done = yield partial(script, keys=[self.name], args=[token, ms, replace], client=self.redis)
        else:
            args = b"%d" % ms, replace.encode(), b"%d" % self._client_library.is_older
            done = yield from self._renew_plan(ADD_TIME, self._encode_value(token), *args)
        if not done:
            raise self._lock_error(LockNotOwnedError, "Cannot extend a lock that's no longer owned")
        return True

    def _reacquire_plan(self) -> Plan[Literal[True]]:
        token = self.local.token
        ms = int(self.timeout * 1000)
        if (script := self._replaced_script("lua_reacquire")) is not None:
            done = yield partial(script, keys=[self.name], args=[token, ms], client=self.redis)
        elif ms <= 0 and not self._client_library.is_older:  # the key stays as it is
            done = (yield from self._has_token(self._encode_value(token))) or (
                yield from self._check_key_type()
            )
        else:
            done = yield from self._renew_plan(SET_TIME, self._encode_value(token), b"%d" % ms)
        if not done:
            raise self._lock_error(LockNotOwnedError, "Cannot reacquire a lock that's no longer owned")
        return True

    def _renew_plan(self, command: Command, token: bytes, *args: bytes) -> Plan[bool]:
        votes = yield partial(self._send_question, (command, (token, *args)))
        if votes is None:
            return (yield from self._has_token(token))
        return votes.verdict == GRANTED or (yield from self._check_key_type())

    def _is_there(self) -> Plan[bool]:
        return (yield from self._key_type()) != "none"

    def _is_ours(self, token: Any) -> Plan[bool]:
        if not isinstance(token, bytes) or not token:
            return (
                (yield from self._key_type()) == "string"
                and token == b""
                and (yield from self._has_token(token))
            )
        return (yield from self._has_token(token)) or (yield from self._check_key_type())

    def _has_token(self, token: bytes) -> Plan[bool]:
        votes = yield partial(self._send_question, (IS_OWNER, (token, b"%d" % len(token))))
        return votes is not None and bool(votes.verdict == GRANTED)

    def _key_type(self) -> Plan[str]:
        """The type of the key, "string" or "none". For other types, raise the server's error."""
        votes = yield partial(self._send_question, (TYPE, ()))
        assert votes is not None  # it writes nothing
        found: str = votes.outcomes()[0][1]
        if found not in ("string", "none"):
            raise self._client_library.exceptions.ResponseError(_WRONGTYPE)
        return found

    def _check_key_type(self) -> Plan[Literal[False]]:
        """Raise the server's error if the key has another type. A request only counts it as a "no" vote."""
        yield from self._key_type()
        return False
