"""A rate limiter that all processes share. ``rate.lua`` keeps its window."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._limiter.admission import Admission
from redbolt._limiter.base import LimiterBase
from redbolt._limiter.limits import Limit as Limit
from redbolt.lock import Lock

__all__ = ["Admission", "RateLimiter"]


class RateLimiter(LimiterBase):
    """Grants at most so many calls in any window of a period. The waiters of a process go in order.

        limiter = redbolt.RateLimiter(client, "sms", "10/s", "500/min")
        with limiter:
            send(message)

    It also decorates a function. There and in ``with``, a refusal raises `RateLimited`. Threads may share it.

    Args:
        client: the server, as for `Lock`.
        name: the key of the limiter. It expires when nobody uses it.
        *limits: each is text such as ``"10/s"``, ``"500 per minute"`` or ``"5/10s"``, or a tuple of a count
            and a period. All of them apply.
        quotas: further things that calls use up, each with a limit or a list of limits, such as
            ``{"tokens": "30k/min"}``. Default None.
        **options: as for `Lock`. A call that would wait longer than ``blocking_timeout`` is refused at once.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _lock_type = Lock

    def acquire(
        self,
        weight: int = 1,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        *,
        uses: Mapping[str, int] | None = None,
    ) -> Admission:
        """Wait until the limits permit a call. A refusal uses up nothing.

        Args:
            weight: as how many calls it counts. Default 1.
            blocking, blocking_timeout: as in the constructor, for this call.
            uses: how much it uses of each quota, such as ``{"tokens": 1200}``. All is booked for one time, or
                nothing is. Default None.

        Returns:
            A true value if the call may go ahead, else a false one with ``retry_after``.

        Raises:
            NodesUnavailable, SetupError: the node did not reply, or the key is of another type.
            ValueError, TypeError: an argument is invalid, such as an unknown quota, or a weight or a use
                above a limit; nothing was sent.
        """
        engine = self._lock._lock_engine
        return run(self._acquire_steps(engine, weight, blocking, blocking_timeout, uses), engine)

    def peek(self, weight: int = 1, *, uses: Mapping[str, int] | None = None) -> Admission:
        """Ask whether `acquire` would grant a call at once, and what is left now. It books nothing.

        Args:
            weight, uses: as for `acquire`.

        Returns:
            What `acquire` with ``blocking=False`` would return, except that the call is not deducted.
        """
        engine = self._lock._lock_engine
        return run(self._reported_steps("peek", self._peek_steps(engine, weight, uses)), engine)

    def reset(self) -> None:
        """Forget all calls so far, and what they have used of this limiter's quotas."""
        engine = self._lock._lock_engine
        run(self._reported_steps("reset", self._reset_steps(engine)), engine)

    def __enter__(self) -> Self:
        engine = self._lock._lock_engine
        run(self._enter_calls(engine), engine)
        return self

    def __exit__(self, *error: object) -> None:
        """Nothing is given back."""
