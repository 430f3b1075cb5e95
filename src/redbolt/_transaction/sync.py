"""The block of a transaction in a thread."""

from __future__ import annotations

from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self

from redbolt._engine import Votes
from redbolt._engine.drivers import run
from redbolt._engine.shared_tracker import tracker_for
from redbolt._holders.labels import label_of
from redbolt._redis.commands import COMMIT
from redbolt._redis.quorum import GRANTED
from redbolt._transaction.lifecycle import USED, LockedTransaction
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.sync import SyncLock

__all__ = ["SyncTransaction"]


class SyncTransaction(LockedTransaction):
    """A transaction of a thread; see `redbolt.Transaction`."""

    _lock: SyncLock

    def __enter__(self) -> Self:
        if self._state is not None:
            raise RuntimeError(USED)
        lock, backend = self._lock, self._backend
        engine, state = lock._engine, lock._current()
        self._owner = owner = state.owner or backend.holders.number()
        self._state = state
        votes: Votes | None = None
        made: list[Lease] = []
        try:
            if self._may_try_at_once(state):
                plan = self._plan
                votes = backend.spec.votes(engine, plan.reading, len(plan.keys))
                make = lock._new_token
                if make is None:
                    granted = lock._fast_path.acquire(votes, None, state.label or label_of(state))
                else:
                    granted = lock._fast_path.acquire(votes, make())
                if granted:
                    if not self._granted(state, owner, made, votes):
                        run(self._check_data(engine, votes), engine)
                    return self
                if granted is None:  # nothing was sent
                    votes = None
            elif self._joins(engine, state, owner):
                turn, wake_event = self._group.turn, self._wake_event
                while turn.get(0) is not self:
                    wake_event.wait(self._check_ns())
                if self._takes_over(state, owner):
                    return self
            run(self._begin(engine, partial(tracker_for, engine), state, owner, votes, made), engine)
            return self
        except BaseException:
            self._withdraw(engine, votes, made)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        engine = self._lock._engine
        try:
            if error is None:
                arguments = self._commit_arguments()
                if arguments is not None:
                    backend, votes = self._backend, engine.votes()
                    engine.round(votes, COMMIT, backend.key, arguments, 1, backend.options.node_timeout_ns)
                    if votes.verdict == GRANTED:
                        self._committed()
                    else:
                        run(self._confirm(engine, votes), engine)
                    return
                session = self._passes_on()
                if session is not None:
                    while not self.done:
                        if session.may_send(self):
                            run(session.send(self, engine), engine)
                        else:
                            wake_event = self.prepare_to_wait(engine)
                            if not self.done:
                                wake_event.wait(session.check_ns())
                    if self.error is not None:
                        raise self.error
                    return
            run(self._end(engine, error), engine)
        except BaseException:
            self._give_up()
            raise
