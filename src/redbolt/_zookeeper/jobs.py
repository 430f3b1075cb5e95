"""What decorators, jobs and the command need of ZooKeeper; see `redbolt._backends`."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar

from kazoo.exceptions import NodeExistsError, NoNodeError
from kazoo.protocol.serialization import CheckVersion, Create, GetData, SetData, Transaction

from redbolt._backends import Backend
from redbolt._lock.once import Period
from redbolt._zookeeper.connection import Unavailable
from redbolt._zookeeper.holding import SessionLock
from redbolt._zookeeper.recipe import Contender, Waiter
from redbolt.errors import ReleaseUnconfirmed, quoted

__all__ = ["ZooKeeper"]


class _OnceLock(SessionLock):
    """The lock of one run. A node beside its folder says from when on the job may run, and when it is due,
    by the rules of ``once_release.lua``. The clock is the leader's, which dates each node.
    """

    _period: ClassVar[Period]
    _succeeded = False
    _due_ms = 0

    @property
    def _record(self) -> str:
        return f"{self._folder}.once"  # a dot in a name is escaped

    def _take(self, data: bytes, deadline_ns: int | None, waiter: Waiter) -> None:
        super()._take(data, deadline_ns, waiter)
        if (contender := waiter.granted) is None:
            return
        free_ms, self._due_ms = self._answer(self._last_run)
        rest_ms = free_ms - contender.created_ms
        if rest_ms > max(self._period.every, self._period.least):  # the clock was set back
            self._due_ms = 0
        elif rest_ms > 0:
            waiter.granted = None
            contender.withdraw()

    def _last_run(self, until_ns: int) -> tuple[int, int]:
        session, data = self._session, b""
        try:
            data = session.ask(GetData(self._record, None), until_ns)[0]
        except NoNodeError:
            with suppress(NodeExistsError):
                session.ask(Create(self._record, b"", session.acl, 0), until_ns)
        found = re.match(rb"(\d+) (\d+)", data or b"")
        return (int(found[1]), int(found[2])) if found else (0, 0)

    def _give_back(self, contender: Contender) -> None:
        period, began_ms, due_ms = self._period, contender.created_ms, self._due_ms
        free_ms = began_ms + period.least
        if self._succeeded:
            if not began_ms + 2 * period.early - period.every < due_ms <= began_ms + period.early:
                due_ms = began_ms
            due_ms += period.every
            free_ms = max(free_ms, due_ms - period.early)
        write = Transaction(
            [CheckVersion(contender.path, -1), SetData(self._record, b"%d %d" % (free_ms, due_ms), -1)]
        )
        try:
            outcome = contender.session.persist(partial(contender.session.ask, write))[-1]
        except Unavailable as error:
            outcome = error
        super()._give_back(contender)
        if isinstance(outcome, Exception):
            raise ReleaseUnconfirmed(f"the run of {quoted(self.name)} may not be recorded: {outcome!r}")


class ZooKeeper(Backend):
    """Locks that last as long as a session."""

    modules = "redbolt.zookeeper", "redbolt.asyncio.zookeeper"
    has_leases = False

    def once_type(self, base: Any, period: Period) -> Any:
        return type("JobLock", (_OnceLock, base), {"_period": period})

    def note_success(self, lock: Any) -> None:
        lock._succeeded = True

    def holder_state(self, lock: Any) -> Any:
        return lock._holders.current()

    def fence(self, lock: Any) -> Any:
        return lock.fence

    def time_limits(self, lock: Any, ttl: float) -> tuple[float, float]:
        return 0.6 * lock._session.timeout_ns / 1e9, lock._max_hold or float("inf")
