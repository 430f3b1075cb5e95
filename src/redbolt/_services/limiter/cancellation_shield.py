"""Lets a cancelled task finish its request, so that any capacity it reserved can go to another waiter."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from redbolt._redis.engine import Votes

__all__ = ["Shield"]

_CANCEL_GRACE_PERIOD: Final = 0.1  # seconds by which a cancellation may be delayed


class Shield:
    """Wraps an event loop's engine for one `Request`, and shields that request from cancellation. Calls
    ``on_send`` just before the request is sent.

    Attributes:
        has_ended: whether the request has completed, even if the task was cancelled.
    """

    def __init__(self, engine: Any, on_send: Callable[[], None]) -> None:
        self.has_ended = False
        self._engine = engine
        self._on_send = on_send

    async def request(self, *step: Any) -> None:
        request = asyncio.ensure_future(self._send(step))
        try:
            await asyncio.shield(request)
        except asyncio.CancelledError:
            try:
                await asyncio.wait([request], timeout=_CANCEL_GRACE_PERIOD)
            finally:
                request.cancel()
            raise

    async def _send(self, step: tuple[Any, ...]) -> None:
        self._on_send()
        await self._engine.request(*step)
        self.has_ended = True

    def cancel(self, votes: Votes) -> None:
        if not self.has_ended:
            self._engine.cancel(votes)
