"""Leader election among processes, for asyncio."""

from __future__ import annotations

import asyncio
import atexit
import inspect
import logging
import os
import weakref
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, Unpack

from redbolt._base.arguments import Seconds, seconds
from redbolt._base.interpreter import running_loop
from redbolt._base.signatures import lists_options
from redbolt._locks.holders.callers import ANY_OWNER
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._locks.redis.operations.leases import undo
from redbolt._redis.clients.client_types import SessionClient
from redbolt._redis.clients.node import NodeLike
from redbolt._services.jobs.leader import CALLBACK_TIMEOUT, STEP_DOWN_TIMEOUT, LeaderBase
from redbolt._services.keywords import LeaderKeywords
from redbolt.errors import LockError, quoted

__all__ = ["Leader", "leader"]

_log = logging.getLogger("redbolt")
_RETRY_DELAY: Final = 1.0  # seconds to wait once the lock's retry count is exhausted
_NEVER_FIRES_DELAY: Final = 100 * 365 * 86_400.0  # seconds


class Leader(LeaderBase):
    """A candidate in a leader election among all processes that use the same name; see `leader`."""

    _for_tasks = True

    @lists_options(LockBase, QuorumLock)
    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike] | SessionClient,
        name: str | bytes,
        on_change: Callable[[bool], Any] | None = None,
        **options: Unpack[LeaderKeywords],
    ) -> None:
        super().__init__(client, name, on_change, options)
        self._leadership_changed = asyncio.Event()
        # This event is set when the current leadership term has ended and the lock has been released.
        self._released = asyncio.Event()
        # True while the leader is stopping its work. `close` must not cancel the task during that time.
        self._is_ending_term = False
        self._term_task: asyncio.Task[None] | None = None  # a task that finishes when leadership ends
        self._task: asyncio.Task[None] | None = None
        self._watcher: asyncio.Task[None] | None = None

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until this process is the leader. Return whether it is the leader.

        Args:
            timeout: the maximum wait in seconds. None (the default): no limit.

        Raises:
            SetupError: the latest attempt was refused, for example because of a wrong password, and the
                candidate has never got the lock or found it taken. It keeps trying. Later refusals are only
                logged.
            Exception: the latest attempt raised this unexpected error. The candidate keeps trying.
        """
        timeout_s = None if timeout is None else seconds(timeout, "timeout", zero=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not self.leads and self._task is not None:
                    self._raise_failure()
                    await self._leadership_changed.wait()
        return self.leads

    def step_down(self, pause: Seconds | None = None) -> Awaitable[None]:
        """Yield leadership to another candidate; see `redbolt.election.Leader.step_down`.

        Leadership ends even without an ``await``, so a sync callback can call this method. Await the result
        to wait up to two seconds for the release.
        """
        loop = asyncio.get_running_loop()
        if self._resign(pause) and self._term_task is not None:
            self._term_task.cancel()
            if asyncio.current_task() not in (self._task, self._watcher):
                return loop.create_task(_wait_for_release(self._released))
        done: asyncio.Future[None] = loop.create_future()
        done.set_result(None)
        return done

    async def close(self) -> None:
        """Give up leadership and leave the election. Another candidate can take over at once."""
        task, self._task = self._task, None
        self._wake_waiters()
        if task is not None:
            if not self._is_ending_term:
                task.cancel()
            elif asyncio.current_task() is task:
                return
            # The election task awaits the watcher task, so waiting here in the watcher would deadlock.
            if asyncio.current_task() is not self._watcher:
                await asyncio.wait([task])

    async def __aenter__(self) -> Self:
        if self._task is None:
            self._task = asyncio.create_task(self._run_candidacy_loop())
            self._resign_on_loop_close(self._task)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        task = self._task
        if task is None or running_loop() is task.get_loop():
            await self.close()
            return

        # The coroutine that runs the `async with` block is being destroyed outside its event loop, so nothing
        # can be awaited.
        self._abandon()
        self._task = None
        with suppress(RuntimeError):  # the loop is closed
            task.get_loop().call_soon_threadsafe(task.cancel)

    def _resign_on_loop_close(self, task: asyncio.Task[None]) -> None:
        """Arrange to resign if the loop is closed, or the process exits, while ``task`` is pending."""
        loop = task.get_loop()
        at_exit = partial(self._at_exit, loop)
        atexit.register(at_exit)

        def after_close() -> None:
            atexit.unregister(at_exit)
            self._abandon()
            self._task = None

        stop_watching = _call_when_closed(loop, after_close)
        task.add_done_callback(lambda _: atexit.unregister(at_exit))
        task.add_done_callback(lambda _: stop_watching())

    def _at_exit(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give up leadership at interpreter exit, if the election task is still pending.

        This does not happen with `asyncio.run`, which cancels all tasks before it returns.
        """
        if self._pid != os.getpid():
            return
        if loop.is_running():  # the loop is still running in a daemon thread
            with suppress(TimeoutError, CancelledError):
                asyncio.run_coroutine_threadsafe(self.close(), loop).result(STEP_DOWN_TIMEOUT)
        elif self._backend.is_redis:  # the loop has stopped, so its tasks will not run again
            self._abandon()

    def _abandon(self) -> None:
        """Resign without using the event loop: stop renewing the lock, and release it in the background."""
        self._lease = None
        held = self.lock._own_leases.get(ANY_OWNER)
        if held is None or self._pid != os.getpid():
            return

        if self._backend.is_redis:
            undo(self.lock, held, self.lock._lock_engine)
        else:
            held.grant.abandon()

    # ---- methods that run in the background task ----

    async def _run_candidacy_loop(self) -> None:
        # Yield once, because an eager task factory starts this coroutine before `_task` is assigned.
        await asyncio.sleep(0)
        loop = asyncio.get_running_loop()
        while self._task is not None:
            self._rejoin_delay = 0.0
            if await self._acquire_term_lease():
                self._released = asyncio.Event()
                try:
                    await self._lead()
                finally:
                    # Skip the release if the task is being destroyed outside its event loop.
                    if running_loop() is loop:
                        await self._release_lease()
                        self._is_ending_term = False
                        self._released.set()
            if self._task is not None:
                await asyncio.sleep(self._rejoin_delay)

    async def _acquire_term_lease(self) -> bool:
        """Wait for the leader lock, and return whether it was acquired.

        At the start and after an error, make one non-blocking attempt instead, to check the setup.
        """
        is_probe = self._needs_probe
        try:
            won = await self.lock.acquire(blocking=not is_probe)
            self._note_answer()
            if won or is_probe:
                return bool(won)
        except Exception as error:
            self._note_failure(error)
            self._wake_waiters()
        else:
            self._rejoin_delay = _RETRY_DELAY
        return False

    async def _lead(self) -> None:
        """Act as the leader until the lock is lost or given up, or until the task is cancelled."""
        self._lease = self.lock._own_leases.get(ANY_OWNER)
        self._wake_waiters()
        loop = asyncio.get_running_loop()
        callback_returned: asyncio.Future[None] = loop.create_future()
        self._term_task = term = asyncio.create_task(self._wait_until_lost())
        self._watcher = watcher = asyncio.create_task(self._watch_term(term, callback_returned))
        try:
            if not await self._notify(True):
                self._resign()
            callback_returned.set_result(None)
            # Check that the candidate is still open and leading, because on_change may have swallowed a
            # cancellation.
            if self._task is not None and self._lease is not None:
                await asyncio.wait([term])
        finally:
            # Skip the cleanup if the task is being destroyed outside its event loop.
            if running_loop() is loop:
                self._lease = None
                self._is_ending_term = True
                callback_returned.cancel()
                term.cancel()
                await asyncio.wait([watcher])
                # Call on_change(False) even if the watcher task already did, because on_change(True) may have
                # started work since then.
                await self._notify(False)

    async def _wait_until_lost(self) -> None:
        if await self.lock.lost.wait():
            _log.warning("leadership of %s was lost: %s", quoted(self.lock.name), self.lock.lost.reason)

    async def _watch_term(self, term: asyncio.Task[None], callback_returned: asyncio.Future[None]) -> None:
        """Wait until leadership ends, and call ``on_change(False)`` if ``on_change(True)`` still runs."""
        await asyncio.wait([callback_returned], timeout=CALLBACK_TIMEOUT)
        await asyncio.wait([term])
        if not callback_returned.done():
            await self._notify(False)

    def _wake_waiters(self) -> None:
        self._leadership_changed.set()
        self._leadership_changed.clear()

    async def _release_lease(self) -> None:
        try:
            await self.lock.release()
        except LockError as error:
            _log.debug("could not release the leader lock: %s", error)

    async def _notify(self, leads: bool) -> bool:
        """Call ``on_change``. Return False if it raised an exception."""
        if self._on_change is None:
            return True
        try:
            result = self._on_change(leads)
            if inspect.isawaitable(result):
                await result
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise
            # The callback raised an error, or something that it awaited was cancelled.
            _log.exception("the on_change callback of %r has failed", self)
            return False
        return True


def _call_when_closed(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> Callable[[], None]:
    """Call ``callback`` when the loop is closed. Return a function that unregisters the callback.

    asyncio has no hook for that, but a loop drops its timers when it is closed. So this sets a timer that
    only the loop refers to, and waits for it to be freed.
    """
    finalizer = weakref.finalize(loop.call_later(_NEVER_FIRES_DELAY, lambda: None), callback)
    finalizer.atexit = False

    def cancel() -> None:
        if detached := finalizer.detach():
            timer = detached[0]
            timer.cancel()

    return cancel


async def _wait_for_release(released: asyncio.Event) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(STEP_DOWN_TIMEOUT):
            await released.wait()


@lists_options(LockBase, QuorumLock)
def leader(
    client: NodeLike | Iterable[NodeLike] | SessionClient,
    name: str | bytes,
    on_change: Callable[[bool], Any] | None = None,
    **options: Unpack[LeaderKeywords],
) -> Leader:
    """Join a leader election among all processes that use the same name, in an ``async with`` statement.

        async with redbolt.asyncio.leader("redis://localhost:6379", "worker") as me:
            while await me.wait():
                ...  # a short step of the leader's work

    Arguments and rules are those of `redbolt.leader`. ``on_change`` may be ``async``.
    """
    return Leader(client, name, on_change, **options)
