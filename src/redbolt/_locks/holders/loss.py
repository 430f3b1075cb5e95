"""How a holder learns that its lock was lost, on any backend: by ``lock.lost``, ``on_lost`` or the log."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakSet

from redbolt._base.arguments import Seconds, as_seconds
from redbolt._base.clock import NEVER, now_ns
from redbolt.errors import quoted

__all__ = ["AnyOnLost", "Loss", "log_callback_error", "log_loss"]

type AnyOnLost = Callable[[Any, str], object]
"""An ``on_lost`` callback. It gets the lease, whose type depends on the backend, and the reason."""

_log: Final = logging.getLogger("redbolt")
_loss_log: Final = logging.getLogger("redbolt.lost")
_logged: Final[WeakSet[object]] = WeakSet()


class Loss:
    """Reports whether a lease was lost. The object is true only after a loss.

    A lease is lost if, before its release, it expires, cannot be renewed, or its token disappears from the
    servers.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return f"<Lost: {self.reason or 'no'}>"

    def __bool__(self) -> bool:
        return self.is_set()

    @property
    def reason(self) -> str:
        """The reason for the loss; empty if the lease is not lost."""
        raise NotImplementedError

    def is_set(self) -> bool:
        """Return whether the lease is lost. No request is sent to a server."""
        return bool(self.reason)

    def _expiry_ns(self) -> int | None:
        """Return the time at which the lease expires unless renewed; None if it was released."""
        raise NotImplementedError

    def _wake_times(self, timeout: Seconds | None) -> Iterator[int]:
        """Yield the deadline for each check, until the lease is lost or released or the timeout expires."""
        until_ns = NEVER if timeout is None else now_ns() + int(as_seconds(timeout, "timeout") * 1e9)
        while not self.is_set() and (expiry_ns := self._expiry_ns()) is not None and now_ns() < until_ns:
            yield min(until_ns, expiry_ns)


def log_loss(acquisition: object, message: str) -> str:
    """Log a lost-lock message, because the program may swallow the exception, and return the message. Each
    acquisition is logged at most once.
    """
    if acquisition not in _logged:
        _logged.add(acquisition)
        _loss_log.warning("LockLost: %s", message)
    return message


def log_callback_error(key: bytes, error: BaseException) -> None:
    """Log what an ``on_lost`` callback has raised, since it has no caller to raise to."""
    _log.error("the on_lost callback of lock %s has failed", quoted(key), exc_info=error)
