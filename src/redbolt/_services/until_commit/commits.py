"""Watches the COMMIT on a session's connections, to find out whether its outcome is known.

A lock may be released only once the database can no longer commit the holder's writes.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final

from sqlalchemy import util

from redbolt._base.clock import now_ns
from redbolt._services.until_commit.sqlstates import is_outcome_unknown

__all__ = ["CONNECTION_METHODS", "CommitWatch", "await_result"]

await_result: Final[Callable[[Any], Any]] = util.await_
"""Awaits a coroutine from the greenlet in which an ``AsyncSession`` runs."""
CONNECTION_METHODS: Final = "_commit_impl", "_commit_twophase_impl", "_handle_dbapi_exception"
"""The private methods of a ``Connection`` that are wrapped during the commit."""

_greenlet_spawn: Final = util.greenlet_spawn
_CANCEL_GRACE_PERIOD_NS: Final = 2_000_000_000  # how long a COMMIT may continue after its task was cancelled
_POLL_SECONDS: Final = 0.05


class CommitWatch:
    """The state of one ``session.commit()``.

    Attributes:
        is_in_doubt: whether a COMMIT may have been sent, and the server has not answered it.
    """

    def __init__(self) -> None:
        self.is_in_doubt = False
        self._driver_error: BaseException | None = None
        self._cancellations: list[asyncio.CancelledError] = []

    @contextmanager
    def watching(self, connections: Iterable[Any]) -> Iterator[None]:
        """Watch the connections during the block. A cancellation during a COMMIT is raised at its end."""
        hooks: list[Callable[..., None]] = [self._commit, self._commit, self._note_driver_error]
        try:
            with ExitStack() as stack:
                for connection in connections:
                    for name, hook in zip(CONNECTION_METHODS, hooks, strict=True):
                        _wrap_method(stack, connection, name, hook)
                yield
        finally:
            if self._cancellations:
                raise self._cancellations.pop()

    def _commit(self, connection: Any, commit: Callable[..., None], *args: Any) -> None:
        send = partial(self._send, connection, commit, *args)
        if connection.dialect.is_async:
            await_result(self._shield(send))
        else:
            send()

    def _send(self, connection: Any, commit: Callable[..., None], *two_phase_args: Any) -> None:
        self._driver_error = None
        self.is_in_doubt = not connection.invalidated
        try:
            commit(*two_phase_args)
        except Exception:
            # Without a driver error, an event listener has failed before the COMMIT. A prepared transaction
            # outlives a failed commit, so it always stays in doubt.
            if self._driver_error is None or (
                not two_phase_args and _was_rejected(connection, self._driver_error)
            ):
                self.is_in_doubt = False
            raise
        finally:
            self._driver_error = None  # its traceback refers to this object
        self.is_in_doubt = False

    def _note_driver_error(
        self, connection: Any, handle: Callable[..., None], error: BaseException, *args: Any, **kwargs: Any
    ) -> None:
        self._driver_error = error
        handle(error, *args, **kwargs)

    async def _shield(self, send: Callable[[], None]) -> None:
        """Run the COMMIT in its own task, which is cancelled only two seconds after the caller's."""
        task = asyncio.ensure_future(_greenlet_spawn(send))
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as cancellation:
            self._cancellations[:] = [cancellation]
            with _anyio_shield():
                await _finish_in_grace_period(task)
        task.result()


async def _finish_in_grace_period(task: asyncio.Future[None]) -> None:
    """Wait for the task despite further cancellations, and cancel it if it outlasts the grace period."""
    deadline_ns = now_ns() + _CANCEL_GRACE_PERIOD_NS
    while not task.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([task], timeout=_POLL_SECONDS)
        if now_ns() >= deadline_ns:
            task.cancel()  # repeated, because the driver's cleanup may also wait for the server
            deadline_ns = now_ns() + int(_POLL_SECONDS * 1e9)


def _anyio_shield() -> AbstractContextManager[object]:
    """Return a scope in which AnyIO stops cancelling the task at every iteration of the event loop."""
    anyio = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


def _was_rejected(connection: Any, error: BaseException) -> bool:
    """Whether the database has rejected a COMMIT. Drivers also report their own timeouts as database errors,
    so the error counts as a rejection only if the connection still accepts a rollback.
    """
    if connection.invalidated or not isinstance(error, connection.dialect.loaded_dbapi.Error):
        return False
    if is_outcome_unknown(error):
        return False
    try:
        connection.dialect.do_rollback(connection.connection)
    except Exception:
        return False
    return True


def _wrap_method(stack: ExitStack, connection: Any, name: str, hook: Callable[..., None]) -> None:
    """Wrap a method on one connection until the stack closes."""
    attributes = vars(connection)
    if name in attributes:
        stack.callback(attributes.__setitem__, name, attributes[name])
    else:
        stack.callback(attributes.pop, name, None)
    attributes[name] = partial(hook, connection, getattr(connection, name))
