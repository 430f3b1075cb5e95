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
    """Limits how many calls are granted within a sliding window of time, across all processes.

        limiter = redbolt.RateLimiter(client, "sms", "10/s", "500/min")
        with limiter:
            send(message)

    A limiter can also decorate a function. As a decorator and in a ``with`` statement, it raises
    `RateLimited` if it refuses a call. Threads may share a limiter. Within a process, waiting callers are
    served in order.

    Args:
        client: the server, as for `Lock`.
        name: the key of the limiter. The key expires when the limiter is no longer used.
        *limits: each is text such as ``"10/s"``, ``"500 per minute"`` or ``"5/10s"``, or a tuple of a count
            and a period. All of them apply.
        quotas: limits on other resources that calls consume. It maps the name of each resource to a limit or
            a list of limits, as in ``{"tokens": "30k/min"}``. Default None.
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
        """Wait until the limits permit a call. A refused call does not count towards any limit.

        Args:
            weight: how many calls this one counts as. Default 1.
            blocking, blocking_timeout: as in the constructor, for this call.
            uses: how much of each quota the call uses, such as ``{"tokens": 1200}``. The call is granted only
                when the limits and all of these quotas have room for it. Default None.

        Returns:
            An `Admission`, which is true if the call may go ahead. If it is false, its ``retry_after`` says
            how many seconds to wait.

        Raises:
            NodesUnavailable, SetupError: the node did not reply, or the key is of another type.
            ValueError, TypeError: an argument is invalid, such as an unknown quota, or a weight or a use
                above a limit; nothing was sent.
        """
        engine = self._lock._lock_engine
        return run(self._acquire_steps(engine, weight, blocking, blocking_timeout, uses), engine)

    def peek(self, weight: int = 1, *, uses: Mapping[str, int] | None = None) -> Admission:
        """Ask whether `acquire` would grant a call at once, and how much is left. Uses up nothing.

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
        """Do nothing: a granted call counts until it leaves the window."""
