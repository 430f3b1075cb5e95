"""A rate limiter that all processes share."""

from __future__ import annotations

from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._lock.rate_limiter import Admission, RateLimiterBase
from redbolt.lock import Lock

__all__ = ["Admission", "RateLimiter"]


class RateLimiter(RateLimiterBase):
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
        blocking: whether a call waits for its turn. Default True.
        blocking_timeout: longest wait in seconds. A call that would wait longer is refused at once. None (the
            default): no limit.
        prefix, node_timeout, engine: as for `Lock`.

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
        engine = self._lock._engine
        return run(self._steps(engine, weight, blocking, blocking_timeout), engine)

    def __enter__(self) -> Self:
        engine = self._lock._engine
        run(self._entering(engine), engine)
        return self

    def __exit__(self, *error: object) -> None:
        """Nothing is given back."""
