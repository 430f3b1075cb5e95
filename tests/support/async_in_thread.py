"""An event loop in a thread of its own, in which other threads run coroutines."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import redbolt.asyncio

from .clients import SLACK

__all__ = ["LoopThread"]

T = TypeVar("T")
_TIMEOUT = 60.0 * SLACK


class LoopThread:
    """Runs an event loop in its own thread. The default is a new asyncio loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop or asyncio.new_event_loop()
        self._loop_errors: list[dict[str, Any]] = []
        self._loop.set_exception_handler(lambda _, context: self._loop_errors.append(context))
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def do(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the loop and return its result."""
        return asyncio.run_coroutine_threadsafe(call, self._loop).result(_TIMEOUT)

    def soon(self, call: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call in the loop without waiting for it."""
        self._loop.call_soon_threadsafe(call, *arguments)

    def close(self) -> None:
        """Stop the loop; fails if its exception handler was called."""
        if not self._thread.is_alive():
            return
        self.do(redbolt.asyncio.close())
        self.soon(self._loop.stop)
        self._thread.join()
        self._loop.close()
        assert not self._loop_errors, self._loop_errors
