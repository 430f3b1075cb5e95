"""One leader among many processes, for asyncio."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Final, Self

from redbolt._base.arguments import Seconds
from redbolt._base.durations import duration
from redbolt._jobs.leader import GRACE, LeaderBase
from redbolt.errors import LockError, quoted
from redbolt.node import NodeLike

__all__ = ["Leader", "leader"]

_log = logging.getLogger("redbolt")
_PAUSE: Final = 1.0  # seconds after a fault


class Leader(LeaderBase):
    """A candidate for the lead among all processes that use the same name; see `leader`."""

    _for_tasks = True

    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike],
        name: str | bytes,
        on_change: Callable[[bool], Any] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(client, name, on_change, options)
        self._leading = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._watcher: asyncio.Task[bool] | None = None

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until this process leads. Returns whether it does.

        Args:
            timeout: the longest waiting time in seconds. None (the default): no limit.
        """
        limit = None if timeout is None else duration(timeout, "timeout", zero=True)
        try:
            async with asyncio.timeout(limit):
                while not self.leads and self._task is not None:
                    await self._leading.wait()
                    if not self.leads:  # the lease has just ended
                        await asyncio.sleep(0.01)
        except TimeoutError:
            pass
        return self.leads

    async def close(self) -> None:
        """Give up the lead, and do not try again. Another process leads at once."""
        task, self._task = self._task, None
        self._leading.set()
        if task is not None:
            task.cancel()
            if asyncio.current_task() is not self._watcher:  # the task waits for the watcher
                await asyncio.wait([task])

    async def __aenter__(self) -> Self:
        if self._task is None:
            self._task = asyncio.create_task(self._work())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    # ---- in the task ----

    async def _work(self) -> None:
        await asyncio.sleep(0)  # an eager task starts before `_task` is set
        while self._task is not None:
            try:
                await self.lock.acquire()
            except LockError as error:
                _log.warning("cannot stand for the lead: %s", error)
                await asyncio.sleep(_PAUSE)
                continue
            try:
                await self._lead()
            finally:
                await self._give_back()

    async def _lead(self) -> None:
        """Lead until the lock is lost, or until the task is cancelled."""
        self._lease = self._state.lease
        self._leading.set()
        returned: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._watcher = watcher = asyncio.create_task(self._watch(returned))
        try:
            try:
                await self._notify(True)
            finally:
                returned.set_result(None)
            if self._task is not None:  # the callback may have swallowed the cancellation
                await asyncio.wait([watcher])
        finally:
            if self._lease is not None:
                watcher.cancel()
                self._step_down()
            if not watcher.done():
                await asyncio.wait([watcher])
            if watcher.cancelled() or not watcher.result():
                await self._notify(False)

    async def _watch(self, returned: asyncio.Future[None]) -> bool:
        """Wait for the loss of the lead, and report it if ``on_change(True)`` has not returned.

        Returns whether it was reported and the work has stopped.
        """
        await asyncio.wait([returned], timeout=GRACE)
        if await self.lock.lost.wait():
            _log.warning("the lead %s was lost: %s", quoted(self.lock.name), self.lock.lost.reason)
        self._step_down()
        if returned.done():
            return False
        await self._notify(False)
        await asyncio.wait([returned], timeout=GRACE)
        return returned.done()

    def _step_down(self) -> None:
        self._leading.clear()
        self._lease = None

    async def _give_back(self) -> None:
        try:
            await self.lock.release()
        except LockError as error:
            _log.debug("the lead was not given back: %s", error)

    async def _notify(self, leads: bool) -> None:
        if self._on_change is None:
            return
        try:
            result = self._on_change(leads)
            if inspect.isawaitable(result):
                await result
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise
            _log.exception("on_change of %r has failed", self)  # or something that it awaits was cancelled


def leader(
    client: NodeLike | Iterable[NodeLike],
    name: str | bytes,
    on_change: Callable[[bool], Any] | None = None,
    **options: Any,
) -> Leader:
    """Stand for the lead among all processes that use the same name, in an ``async with`` statement.

        async with redbolt.asyncio.leader("redis://localhost:6379", "worker") as me:
            while await me.wait():
                ...  # a short step of the leader's work

    Arguments and rules are those of `redbolt.leader`. ``on_change`` may be ``async``.
    """
    return Leader(client, name, on_change, **options)
