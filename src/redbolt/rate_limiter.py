"""A rate limiter that all processes share. ``rate.lua`` keeps its window."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Any, Final, Self, TypeAlias, TypeVar, Unpack, cast

from redbolt._base import events
from redbolt._base.arguments import Seconds, milliseconds, seconds_text, whole
from redbolt._base.clock import now_ns
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._engine.drivers import Operation, Sender, Sleep, run, run_async
from redbolt._lock.call_reports import CallReport
from redbolt._lock.script_base import ScriptBase
from redbolt._lock.script_calls import ScriptCall, ask
from redbolt._profile.keywords import RateLimiterKeywords
from redbolt._redis.commands import RATE_BOOK
from redbolt._redis.packing import pack_arguments
from redbolt.errors import quoted
from redbolt.lock import Lock
from redbolt.node import NodeLike

__all__ = ["Admission", "RateLimiter"]

Limit: TypeAlias = str | tuple[int, Seconds]
"""``"10/s"``, ``"500 per minute"``, ``"5/10s"``, or a count and a period."""
F = TypeVar("F", bound=Callable[..., Any])

_MOST_LIMITS: Final = 16
_MOST_COUNT: Final = 10**15  # numbers in Lua are exact up to 2**53
_LIMIT: Final = re.compile(r"(?i)(\d[\d_]*(?:,\d{3})*)\s*(?:[a-z]+\s*)??(?:/|\bper\b)\s*([^/\s][^/]*)")


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `RateLimiter.acquire`. It is true if the call may go ahead.

    Attributes:
        retry_after: the seconds until a refused call would be granted, unless others come first; else 0.0.
    """

    retry_after: float = 0.0

    def __bool__(self) -> bool:
        return not self.retry_after


@lru_cache(maxsize=256)
def _parsed(limit: str) -> tuple[int, str]:
    if len(limit) > 200 or (found := _LIMIT.fullmatch(limit.strip())) is None:
        raise ValueError(f"each limit is an argument such as '10/s' or '5/10s', not {limit[:50]!r}")
    return int(re.sub("[_,]", "", found[1])), found[2] if found[2][0].isdigit() else "1" + found[2]


def _checked(limits: tuple[Limit, ...]) -> tuple[int, tuple[bytes, ...]]:
    """The smallest count, and the limits as the script takes them."""
    parts = [one if isinstance(one, tuple) and len(one) == 2 else _parsed(str(one)) for one in limits]
    if not 0 < len(parts) <= _MOST_LIMITS:
        raise ValueError(f"a RateLimiter needs from 1 to {_MOST_LIMITS} limits, such as '10/s'")
    words: list[bytes] = []
    for count, period in parts:
        if not 0 < whole(count, "the count of a limit") <= _MOST_COUNT:
            raise ValueError("the count of a limit must be from 1 to 10**15")
        words += b"%d" % count, b"%d000" % milliseconds(period, "the period of a limit")
    return min(count for count, _ in parts), tuple(words)


class _Limiter(ScriptBase):
    """The constructor of a rate limiter, its calls as steps, and the decorator."""

    _option_names = frozenset(RateLimiterKeywords.__annotations__)

    @constructor_of("RateLimiter")
    @lists_options(Lock)
    def __init__(
        self, client: NodeLike, name: str | bytes, *limits: Limit, **options: Unpack[RateLimiterKeywords]
    ) -> None:
        super().__init__(client, name, options)
        self._most, self._limits = _checked(limits)

    def _acquire_steps(
        self,
        engine: Sender,
        weight: int,
        blocking: bool | None,
        blocking_timeout: Seconds | None,
        is_reported: bool = False,
    ) -> Operation[Admission]:
        """Book a time, and sleep until then. After a lost reply it books again, which wastes a booking."""
        if events.has_observers and not is_reported:
            with CallReport(self, "acquire") as report:
                admission = yield from self._acquire_steps(
                    engine, weight, blocking, blocking_timeout, is_reported=True
                )
                report.outcome = "done" if admission else "rate_limited"
            return admission

        lock, weight = self._lock, whole(weight, "weight")
        if not 0 < weight <= self._most:
            raise ValueError(f"weight must be from 1 to {self._most}, the lowest limit of {self!r}")
        options = lock._acquire_options(None, blocking, blocking_timeout)
        patience = options.timeout if options.blocking else 0
        patience_us = b"1e99" if patience is None else b"%d" % (patience * 1e6)
        packed = pack_arguments((b"%d" % weight, patience_us, *self._limits))
        call = ScriptCall(RATE_BOOK, lock._server_key, (b"", b"1", packed))
        answer = yield from ask(engine, lock._lock_profile.spec, lock._server_key, call)
        word, _, wait_us = answer.partition(" ")
        if word != "DONE":
            return Admission(int(wait_us) / 1e6)
        if wait_us != "0":
            yield Sleep(now_ns() + 1000 * int(wait_us))
        return Admission()

    def _enter_calls(self, engine: Sender) -> Operation[None]:
        """As `_acquire_steps`, for ``with`` and the decorator."""
        if not (admission := (yield from self._acquire_steps(engine, 1, None, None))):
            key, wait = self._lock._server_key, seconds_text(admission.retry_after)
            message = f"the rate limit {quoted(key)} is used up: try again in {wait}"
            error = self._lock._lock_errors.RateLimited(message, key)
            error.retry_after = admission.retry_after
            raise error

    def __call__(self, function: F) -> F:
        """Decorate a function or a coroutine function, so that each call is limited as by ``with``."""
        if not callable(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a RateLimiter decorates a `def` or `async def`; else call acquire(weight)")
        if inspect.iscoroutinefunction(function):
            from redbolt._engine.event_loop import loop_engine  # here: it imports asyncio

            @wraps(function)
            async def limited_task(*args: Any, **kwargs: Any) -> Any:
                engine = loop_engine(self._lock._lock_engine)
                await run_async(self._enter_calls(engine), engine)
                return await function(*args, **kwargs)

            return cast(F, limited_task)

        @wraps(function)
        def limited(*args: Any, **kwargs: Any) -> Any:
            engine = self._lock._lock_engine
            run(self._enter_calls(engine), engine)
            return function(*args, **kwargs)

        return cast(F, limited)


class RateLimiter(_Limiter):
    """Grants at most so many calls in any window of a period. Waiters go in their order of arrival.

        limiter = redbolt.RateLimiter(client, "sms", "10/s", "500/min")
        with limiter:
            send(message)

    It also decorates a function. There and in ``with``, a refusal raises `RateLimited`. Threads may share it.

    Args:
        client: the server, as for `Lock`.
        name: the key of the limiter. It expires when nobody uses it.
        *limits: each is text such as ``"10/s"``, ``"500 per minute"`` or ``"5/10s"``, or a tuple of a count
            and a period. All of them apply.
        **options: as for `Lock`. A call that would wait longer than ``blocking_timeout`` is refused at once.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _lock_type = Lock

    def acquire(
        self, weight: int = 1, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> Admission:
        """Wait until the limits permit a call. A refusal uses up nothing.

        Args:
            weight: as how many calls it counts. Default 1.
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            A true value if the call may go ahead, else a false one with ``retry_after``.

        Raises:
            NodesUnavailable, SetupError: the node did not reply, or the key is of another type.
            ValueError, TypeError: an argument is invalid, such as a weight above a limit; nothing was sent.
        """
        engine = self._lock._lock_engine
        return run(self._acquire_steps(engine, weight, blocking, blocking_timeout), engine)

    def __enter__(self) -> Self:
        engine = self._lock._lock_engine
        run(self._enter_calls(engine), engine)
        return self

    def __exit__(self, *error: object) -> None:
        """Nothing is given back."""
