"""A rate limiter that all processes share. The sliding window is implemented in ``rate.lua``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.types.lock import Lock
from redbolt._redis.engine.drivers import run
from redbolt._services.limiter.admission import Admission
from redbolt._services.limiter.base import LimiterBase
from redbolt._services.limiter.limits import Limit as Limit

__all__ = ["Admission", "RateLimiter"]


class RateLimiter(LimiterBase):
    """Limits how many calls are granted within a sliding window of time, across all processes.

        limiter = redbolt.RateLimiter(client, "sms", "10/s", "500/min")
        with limiter:
            send(message)

    A limiter can also decorate a function. As a decorator and in a ``with`` statement, it raises
    `RateLimited` if it refuses a call. Threads may share a limiter. Within a process, waiting callers are
    served in order.

    The decorated function may be plain or ``async``. Threads and tasks that use the same name share a limit.

    The limits are not stored on the server: each limiter applies its own to all calls under its name. Give
    these limiters the same longest period. Otherwise a limiter with a shorter period deletes calls that the
    others still need to count.

    Args:
        client: the server, as for `Lock`. It cannot be a quorum. In a cluster, the limiter and its quotas are
            in the slot of its name.
        name: the key of the limiter. The key expires when the limiter is no longer used. The decorator fills
            in fields such as ``{phone}`` or ``{user.id}``. A name that looks like a limit raises ValueError.
        *limits: each is text such as ``"10/s"``, ``"500 per minute"`` or ``"5/10s"``, or a tuple of a count
            and a period. All of them apply. There can be up to 16 limits. A count may be written as ``10k``,
            ``1.5M``, ``10,000``, ``10 000`` or ``10_000``, and be followed by a noun, as in
            ``"500 requests per minute"``. The period of a tuple is seconds, text or a timedelta. Counts in
            words, ambiguous counts (``2m``, ``1.500``) and months are rejected.
        quotas: limits on other resources that calls consume. It maps the name of each resource to a limit or
            a list of limits, as in ``{"tokens": "30k/min"}``. Default None. There can be up to 16 quotas, and
            their names cannot contain a colon. With quotas in a cluster, braces in the limiter's name must
            form a valid hash tag.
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

        A call is refused immediately if it clearly cannot be granted before the timeout. A process cannot see
        waiters in other processes, so a call may also wait first, and be refused no later than
        ``blocking_timeout``. A call with ``blocking=False`` does not overtake waiters in the same process.

        During an outage, `peek`, `reset` and calls with ``blocking=False`` raise an error: immediately if the
        connection is refused, or after ``node_timeout`` if the server does not reply. Later calls raise
        immediately until the server replies again. Waiters log the outage, as lock waiters do.

        If a reply is lost, the call may count twice, or count although it raises; a longer ``node_timeout``
        helps if the server is only slow. A call also counts twice if a waiter misses its turn by more than a
        tenth of the shortest period (at least 0.1 s, at most 1 s), or if a reply is delayed by more than half
        that period and half a second, for example on a blocked event loop.

        Args:
            weight: the number of calls to count against the limits. Default 1.
            blocking, blocking_timeout: as in the constructor, for this call.
            uses: how much of each quota the call uses, such as ``{"tokens": 1200}``. The call is granted only
                when the limits and all of these quotas have room for it. Default None. ``with`` and the
                decorator use no quota. A call that waits for a quota blocks the calls queued behind it, so
                that small calls cannot starve a large one.

        Returns:
            An `Admission`, which is true if the call may go ahead. If it is false, its ``retry_after`` says
            how many seconds to wait.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
            ValueError, TypeError: an argument is invalid, such as an unknown quota, or a weight or a quota
                amount that exceeds a limit; nothing was sent.
        """
        engine = self._lock._lock_engine
        return run(self._acquire_steps(engine, weight, blocking, blocking_timeout, uses), engine)

    def peek(self, weight: int = 1, *, uses: Mapping[str, int] | None = None) -> Admission:
        """Check the remaining capacity, and whether `acquire` would succeed now. Consumes nothing.

        Use `peek` for display only, and `acquire` to enforce the limit: any number of concurrent requests can
        pass a `peek` before the first of them is counted.

        Args:
            weight, uses: as for `acquire`.

        Returns:
            What `acquire` with ``blocking=False`` would return, except that the call is not deducted.
        """
        engine = self._lock._lock_engine
        return run(self._reported_steps("peek", self._peek_steps(engine, weight, uses)), engine)

    def reset(self) -> None:
        """Clear all recorded calls, and their usage of this limiter's quotas."""
        engine = self._lock._lock_engine
        run(self._reported_steps("reset", self._reset_steps(engine)), engine)

    def __enter__(self) -> Self:
        engine = self._lock._lock_engine
        run(self._enter_calls(engine), engine)
        return self

    def __exit__(self, *error: object) -> None:
        """Do nothing. A granted call is not released; it counts until it leaves the sliding window."""
