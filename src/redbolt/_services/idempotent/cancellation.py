"""Postpones a caller's cancellation until an async function has ended.

`asyncio.shield` would move the function to another task, where it has neither the locks nor the task-scoped
database session of its caller. So the function stays in the caller's task:

1. `Task.cancel` cancels the future that the task waits for. The task gets a `_FutureProxy` in place of each
   future of the function, so the proxy sees every request first.
2. The function's own requests, such as those of its timeouts and task groups, are passed on. A context
   variable identifies them: the function's timers, callbacks and tasks inherit it.
3. Any other request is postponed, and made again when the function has ended.
4. A function may hang. So the first postponed request starts a grace period of one lease length, after which
   the function is cancelled too.

anyio, on which Starlette and httpx run, also cancels without `Task.cancel`: its code polls the cancel scopes
around it. So the caller's scopes are hidden from the function.
"""

from __future__ import annotations

import asyncio
import math
import sys
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import ExitStack
from contextvars import Context, copy_context
from typing import Any, Final, override

from redbolt._base.shields import enclosing_shields
from redbolt._locks.redis.lease.lease import Lease

__all__ = ["run_to_end"]

# anyio recognises its cancellations by this message too.
_ANYIO_MESSAGE_PREFIX: Final = "Cancelled via cancel scope "


async def run_to_end[T](function: Callable[[], Awaitable[T]], lease: Lease) -> T:
    """Await ``function()``. If the caller is cancelled meanwhile, its next ``await`` raises that.

    Raises:
        CancelledError: the function has not ended one lease length after the cancellation, or the lease was
            already lost at the cancellation.
    """

    async def call() -> T:  # unlike other awaitables, a coroutine can be run step by step
        return await function()

    with _Shield(lease) as shield:
        return await _await_through_proxies(call(), shield)


class _Shield:
    """A ``with`` block that postpones the current task's cancellations, unless they come from the block."""

    def __init__(self, lease: Lease) -> None:
        self.task: Any = asyncio.current_task()
        self._lease = lease
        self._id = object()  # not `self`, or each task that the function starts would keep the caller alive
        self._postponed_messages: list[object] = []
        self._is_grace_period_over = False
        self._anyio_task: Any = None
        self._cleanup = ExitStack()

    def __enter__(self) -> _Shield:
        outer_shields = enclosing_shields.get()
        enclosing_shields.set((*outer_shields, self._id))
        self._cleanup.callback(enclosing_shields.set, outer_shields)
        self._function_context = copy_context()

        if anyio := sys.modules.get("anyio"):
            self._hide_anyio_scopes(anyio)
        return self

    def _hide_anyio_scopes(self, anyio: types.ModuleType) -> None:
        """Hide the caller's cancel scopes from code that polls them, such as httpx."""
        self._anyio_task = anyio.get_current_task()
        # A hidden scope makes no request at its deadline, so nothing else would start the grace period.
        self._start_grace_period(anyio.current_effective_deadline())

        # An open scope keeps its task alive, even after the loop is closed, and with it the lease. So open
        # none unless the caller has one. anyio has no public way to ask that.
        with anyio.CancelScope() as probe:
            is_in_scope = getattr(probe, "_parent_scope", True) is not None
        if is_in_scope:
            self._cleanup.enter_context(anyio.CancelScope(shield=True))

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, GeneratorExit):
            return  # the task is being garbage-collected, outside its context and perhaps without a loop

        self._cleanup.close()
        if self._is_grace_period_over:
            self.task.uncancel()  # withdraws the request of `_end_grace_period`
        if isinstance(error, KeyboardInterrupt | SystemExit):
            return  # as in `asyncio.TaskGroup`, a cancellation must not replace these
        for message in self._postponed_messages:
            self.task.cancel(message)  # the task is running, so this takes effect at its next `await`

    def should_postpone(self, message: object) -> bool:
        """Return whether to postpone the cancellation that is being requested."""
        # Without the lease, no result can be stored, and another caller may be running the function.
        return self._lease.held and not self._is_grace_period_over and not self._is_from_function(message)

    def _is_from_function(self, message: object) -> bool:
        # This runs inside `Task.cancel`, so it reads the context of the code that makes the request.
        if self._id in enclosing_shields.get():
            return True
        # Any task may cancel one of the function's anyio scopes. The message alone does not prove that:
        # a task that awaits ours, as in `gather`, forwards the messages of its own scopes. So ask anyio,
        # which sees only the function's scopes while the caller's are hidden.
        if self._anyio_task is not None and _is_from_anyio(message):
            return bool(self._anyio_task.has_pending_cancellation())
        return False

    def postpone(self, message: object) -> None:
        """Withdraw the cancellation that is being requested, until the block ends."""
        # While `Task.cancelling` counts the request, the function's timeouts would not raise TimeoutError.
        self.task.uncancel()

        if not self._postponed_messages:
            self._start_grace_period(self.task.get_loop().time())
        if _is_from_anyio(message) and message in self._postponed_messages:
            return  # anyio repeats its request in every iteration of the loop
        self._postponed_messages.append(message)

    def _start_grace_period(self, start: float) -> None:
        """Cancel the function one lease length after ``start``, which is a time on the loop's clock."""
        if start == math.inf:
            return
        loop = self.task.get_loop()
        end = max(start, loop.time()) + self._lease._ttl_ms / 1000
        # In the function's context, the request also passes the shields of enclosing functions.
        timer = loop.call_at(end, self._end_grace_period, context=self._function_context)
        self._cleanup.callback(timer.cancel)

    def _end_grace_period(self) -> None:
        if not self._is_grace_period_over:
            self._is_grace_period_over = True
            self.task.cancel()


def _is_from_anyio(message: object) -> bool:
    return isinstance(message, str) and message.startswith(_ANYIO_MESSAGE_PREFIX)


class _FutureProxy(asyncio.Future[Any]):
    """What a task waits for in place of ``future``. Only `cancel` behaves differently.

    It is a subclass because anyio ignores the state of anything else, and would cancel a completed wait.
    """

    def __init__(self, future: asyncio.Future[Any], shield: _Shield) -> None:
        super().__init__(loop=future.get_loop())
        self._future = future
        self._shield = shield

        # `await` sets this flag on a future, and the task that receives the future resets it.
        self._asyncio_future_blocking = True
        future._asyncio_future_blocking = False
        asyncio.future_add_to_awaited_by(future, shield.task)

    @override
    def cancel(self, msg: object = None) -> bool:
        if not self._shield.should_postpone(msg):
            return self._future.cancel(msg)
        self._shield.postpone(msg)
        return True  # after False, the task would raise CancelledError itself

    @override
    def add_done_callback(
        self, callback: Callable[[Any], object], /, *, context: Context | None = None
    ) -> None:
        self._future.add_done_callback(callback, context=context)

    @override
    def done(self) -> bool:
        return self._future.done()

    @override
    def cancelled(self) -> bool:
        return self._future.cancelled()

    @override
    def __repr__(self) -> str:
        return repr(self._future)


@types.coroutine
def _await_through_proxies[T](coroutine: Coroutine[Any, Any, T], shield: _Shield) -> Generator[Any, None, T]:
    """Work like ``await coroutine``, but give the task a proxy for each future."""
    error: BaseException | None = None
    while True:
        try:
            awaited = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        finally:
            error = None  # also avoids a reference cycle through the traceback

        if awaited is None:  # `asyncio.sleep(0)` yields no future, so nothing would intercept a cancellation
            awaited = shield.task.get_loop().create_future()
            awaited.set_result(None)
        if asyncio.isfuture(awaited):
            awaited = _FutureProxy(awaited, shield)

        try:
            yield awaited
        except BaseException as thrown:
            error = thrown
