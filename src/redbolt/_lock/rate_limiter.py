"""The limits and the calls of a `RateLimiter`, for threads and for tasks. ``rate.lua`` keeps the window."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Any, Final, TypeAlias, TypeVar, cast

from redbolt._base.arguments import Seconds, check_bool, milliseconds, seconds, seconds_text, whole
from redbolt._base.clock import now_ns
from redbolt._base.durations import duration
from redbolt._base.signatures import constructor_of
from redbolt._engine.drivers import Sender, Sleep, Step, run, run_async
from redbolt._lock.script_base import ScriptBase
from redbolt._profile.keywords import EngineName
from redbolt._redis.commands import RATE_BOOK
from redbolt._redis.packing import pack_arguments
from redbolt.errors import quoted
from redbolt.node import NodeLike

__all__ = ["Admission", "Limit", "RateLimiterBase"]

Limit: TypeAlias = str | tuple[int, Seconds | str]
"""``"10/s"``, ``"500 per minute"``, ``"5/10s"``, or a count and a period."""
F = TypeVar("F", bound=Callable[..., Any])

_MOST_LIMITS: Final = 16
_MOST_COUNT: Final = 10**15  # numbers in Lua are exact up to 2**53
_LONGEST_TEXT: Final = 500
_LIMIT: Final = re.compile(r"(\d[\d_]*(?:,\d{3})*)\s*(?:[a-z]+\s*)??(?:/|\bper\b)\s*(\S.*)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `RateLimiter.acquire`. It is true if the call may go ahead.

    Attributes:
        retry_after: the seconds until a refused call would be granted, unless others come first; else 0.0.
    """

    retry_after: float = 0.0

    def __bool__(self) -> bool:
        return not self.retry_after


_GRANTED: Final = Admission()


def _parts(limit: object) -> list[tuple[Any, Any]]:
    """The counts and periods of one argument."""
    if isinstance(limit, tuple) and len(limit) == 2:
        return [(limit[0], limit[1])]
    if not isinstance(limit, str):
        raise TypeError(f"a limit must be text such as '10/s', or a count and a period, not {limit!r:.50}")
    parts = []
    for text in re.split(r";|(?<!\d),", limit) if len(limit) <= _LONGEST_TEXT else [""]:
        if (found := _LIMIT.fullmatch(text.strip())) is None:
            raise ValueError(f"a limit must be written as '10/s', '500/min' or '5/10s', not {limit[:50]!r}")
        period = found[2] if found[2][0].isdigit() else "1" + found[2]
        parts.append((int(re.sub("[_,]", "", found[1])), period))
    return parts


@lru_cache(maxsize=256, typed=True)
def _checked(*limits: Any) -> tuple[int, tuple[bytes, ...]]:
    """The smallest count, and the limits as the script takes them."""
    parts = [part for limit in limits for part in _parts(limit)]
    if not 0 < len(parts) <= _MOST_LIMITS:
        raise ValueError(f"a RateLimiter needs from 1 to {_MOST_LIMITS} limits, such as '10/s'")
    words: list[bytes] = []
    for count, period in parts:
        if not 0 < whole(count, "the count of a limit") <= _MOST_COUNT:
            raise ValueError("the count of a limit must be from 1 to 10**15")
        what = "the period of a limit"
        words += b"%d" % count, b"%d000" % milliseconds(duration(period, what), what)
    return min(count for count, _ in parts), tuple(words)


class RateLimiterBase(ScriptBase):
    """The constructor of a rate limiter, its calls as steps, and the decorator."""

    @constructor_of("RateLimiter")
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        *limits: Limit,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        prefix: str | bytes = "",
        node_timeout: Seconds | None = None,
        engine: EngineName | None = None,
    ) -> None:
        self._lock = self._lock_type(
            client,
            name,
            30,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            prefix=prefix,
            node_timeout=node_timeout,
            engine=engine,
        )
        if any(isinstance(limit, list | dict | set) for limit in limits):
            raise TypeError("give each limit as an argument of its own: RateLimiter(client, name, *limits)")
        self._most, self._limits = _checked(*cast(Any, limits))

    def _steps(
        self, engine: Sender, weight: int, blocking: bool | None, blocking_timeout: Seconds | None
    ) -> Generator[Step, Any, Admission]:
        """Book a time, and sleep until then. After a lost reply it books again, which wastes a booking."""
        lock, weight = self._lock, whole(weight, "weight")
        if not 0 < weight <= self._most:
            raise ValueError(f"weight must be from 1 to {self._most}, the lowest limit of {self!r}")
        patience = lock.blocking_timeout
        if blocking_timeout is not None:
            patience = seconds(blocking_timeout, "blocking_timeout", zero=True)
        if not (lock.blocking if blocking is None else check_bool(blocking, "blocking")):
            patience = 0
        patience_us = b"1e99" if patience is None else b"%d" % (patience * 1e6)
        packed = pack_arguments((b"%d" % weight, patience_us, *self._limits))
        answer = yield from self._ask(engine, RATE_BOOK, lock._key, (b"", b"1", packed))
        if answer == "DONE 0":
            return _GRANTED
        word, _, wait_us = answer.partition(" ")
        if word != "DONE":
            return Admission(int(wait_us) / 1e6)
        yield Sleep(now_ns() + 1000 * int(wait_us))
        return _GRANTED

    def _entering(self, engine: Sender) -> Generator[Step, Any, None]:
        """As `_steps`, for ``with`` and the decorator."""
        if not (admission := (yield from self._steps(engine, 1, None, None))):
            key, wait = self._lock._key, seconds_text(admission.retry_after)
            message = f"the rate limit {quoted(key)} is used up: try again in {wait}"
            error = self._lock._lock_errors.RateLimited(message, key)
            error.retry_after = admission.retry_after
            raise error

    def __call__(self, function: F) -> F:
        """Decorate a function or a coroutine function, so that each call is limited as by ``with``."""
        if not callable(function):
            raise TypeError("a RateLimiter decorates a function; for a weight, call acquire(weight)")
        if inspect.iscoroutinefunction(function):
            from redbolt._engine.event_loop import loop_engine  # here: it imports asyncio

            @wraps(function)
            async def limited_task(*args: Any, **kwargs: Any) -> Any:
                engine = loop_engine(self._lock._engine)
                await run_async(self._entering(engine), engine)
                return await function(*args, **kwargs)

            return cast(F, limited_task)
        if inspect.isasyncgenfunction(function):
            raise TypeError("an asynchronous generator cannot be decorated: use `async with limiter` in it")

        @wraps(function)
        def limited(*args: Any, **kwargs: Any) -> Any:
            engine = self._lock._engine
            run(self._entering(engine), engine)
            return function(*args, **kwargs)

        return cast(F, limited)
