"""The block of a transaction in a task."""

from __future__ import annotations

import weakref
from asyncio import _get_running_loop as _running_loop
from types import TracebackType
from typing import TYPE_CHECKING, Self

from redbolt._engine import Votes
from redbolt._engine.drivers import drive
from redbolt._redis.commands import COMMIT
from redbolt._redis.quorum import GRANTED
from redbolt._transaction.lifecycle import USED, LockedTransaction
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._engine.event_loop import LoopEngine
    from redbolt._lock.asyncio import AsyncLock

__all__ = ["AsyncTransaction"]


class AsyncTransaction(LockedTransaction):
    """A transaction of a task; see `redbolt.Transaction`."""

    is_task = True
    _engine: weakref.ref[LoopEngine]  # others may refer to the transaction longer than its event loop lives
    _lock: AsyncLock

    def is_stranded(self) -> bool:
        engine = self._engine()
        return self.lease is None and (engine is None or engine.loop.loop is None)

    async def __aenter__(self) -> Self:
        if self._state is not None:
            raise RuntimeError(USED)
        state, owner, engine = self._lock._awaiting()
        self._state, self._owner, self._engine = state, owner, weakref.ref(engine)
        votes: Votes | None = None
        made: list[Lease] = []
        try:
            if self._may_try_at_once(state):
                plan, backend = self._plan, self._backend
                votes = backend.spec.votes(engine, plan.reading, len(plan.keys))
                try:
                    granted = await engine.attempt(votes, *backend.arguments(state))
                except BaseException:
                    engine.cancel(votes)
                    raise
                if granted:
                    if not self._granted(state, owner, made, votes):
                        await drive(self._check_data(engine, votes), engine)
                    return self
            elif self._joins(engine, state, owner):
                group, wake_event = self._group, self._wake_event
                while group.turn.get(0) is not self:
                    await wake_event.wait(self._check_ns())
                    self._check_awake()
                if self._takes_over(state, owner):
                    return self
            await drive(self._begin(engine, engine.tracker, state, owner, votes, made), engine)
            return self
        except BaseException:
            self._withdraw(engine, votes, made)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        loop = _running_loop()
        if loop is None or kind is GeneratorExit:  # the task is being destroyed: nothing can be awaited
            self._give_up()
            return
        engine = self._engine()
        if engine is None or engine.loop.ref() is not loop:
            engine = self._lock._awaiting()[2]
        try:
            if error is None:
                arguments = self._commit_arguments()
                if arguments is not None:
                    backend, votes = self._backend, engine.votes()
                    timeout_ns = backend.options.node_timeout_ns
                    try:
                        await engine.round(votes, COMMIT, backend.key, arguments, 1, timeout_ns)
                    except BaseException:
                        engine.cancel(votes)
                        raise
                    if votes.verdict == GRANTED:
                        self._committed()
                    else:
                        await drive(self._confirm(engine, votes), engine)
                    return
                session = self._passes_on()
                if session is not None:
                    while not self.done:
                        if session.may_send(self):
                            await drive(session.send(self, engine), engine)
                        else:
                            wake_event = self.prepare_to_wait(engine)
                            if not self.done:
                                await wake_event.wait(session.check_ns())
                    if self.error is not None:
                        raise self.error
                    return
            await drive(self._end(engine, error), engine)
        except BaseException:
            self._give_up()
            raise
