"""The lock of a job's run on ZooKeeper, and the record of its last run."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final

from kazoo.exceptions import NodeExistsError, NoNodeError
from kazoo.protocol.serialization import CheckVersion, Create, GetData, SetData, Transaction

from redbolt._base.clock import now_ns
from redbolt._operations.once import Period, Schedule
from redbolt._zookeeper.connection import Unavailable
from redbolt._zookeeper.holding import SessionLock
from redbolt._zookeeper.recipe import Contender, Waiter
from redbolt.errors import NodesUnavailable, ReleaseUnconfirmed, quoted

__all__ = ["OnceLock", "clear_record", "read_record"]

_CLEANUP_NS: Final = 2_000_000_000  # after an outage, nodes of unanswered attempts may still be in the way


def _record_path(lock: SessionLock) -> str:
    return f"{lock._folder}.once"  # a dot in a name is escaped


def read_record(lock: SessionLock) -> bytes:
    """The record of the job with this lock's name; empty if there is none."""

    def read(until_ns: int) -> bytes:
        try:
            return lock._session.ask(GetData(_record_path(lock), None), until_ns)[0] or b""
        except NoNodeError:
            return b""

    return lock._answer(read)


def clear_record(lock: SessionLock) -> None:
    """Empty that record. Its node stays, since a run that is under way writes to it."""
    lock._answer(partial(lock._session.ask, SetData(_record_path(lock), b"", -1)))


class OnceLock(SessionLock):
    """The lock of one run. A node beside its folder says when the job may run again, when it is due and
    when its last successful run began, by the rules of ``once_release.lua``. The clock is the leader's, which
    dates each node.
    """

    _schedule: ClassVar[Schedule]
    _period: Period
    _succeeded = False
    _due_ms = _last_ms = 0

    @property
    def _record(self) -> str:
        return _record_path(self)

    def _take(self, data: bytes, deadline_ns: int | None, waiter: Waiter) -> None:
        until_ns = now_ns() + self._session.timeout_ns
        while True:
            try:
                super()._take(data, deadline_ns, waiter)
                break
            except NodesUnavailable:
                if now_ns() >= until_ns:
                    raise
                deadline_ns = now_ns() + _CLEANUP_NS
        if (contender := waiter.granted) is None:
            return
        self._schedule.warn_if_far(self.name, contender.created_ms)
        self._period = self._schedule.period_at(contender.created_ms)
        free_ms, self._due_ms, self._last_ms = self._answer(self._last_run)
        rest_ms = free_ms - contender.created_ms
        if rest_ms > max(self._period.every, self._period.least):  # the clock was set back
            self._due_ms = 0
        elif rest_ms > 0:
            waiter.granted = None
            contender.withdraw()

    def _last_run(self, until_ns: int) -> tuple[int, int, int]:
        session, data = self._session, b""
        try:
            data = session.ask(GetData(self._record, None), until_ns)[0]
        except NoNodeError:
            with suppress(NodeExistsError):
                session.ask(Create(self._record, b"", session.acl, 0), until_ns)
        found = re.match(rb"(\d+) (\d+) ?(\d*)", data or b"")
        return (int(found[1]), int(found[2]), int(found[3] or 0)) if found else (0, 0, 0)

    def _note_success(self) -> None:
        self._succeeded = True

    def _release_lease(self, contender: Contender) -> None:
        period, began_ms, due_ms = self._period, contender.created_ms, self._due_ms
        free_ms = began_ms + period.least
        if self._succeeded and period.due:
            free_ms, due_ms = max(free_ms, period.due - period.early), period.due
        elif self._succeeded:
            if not began_ms + 2 * period.early - period.every < due_ms <= began_ms + period.early:
                due_ms = began_ms
            due_ms += period.every
            free_ms = max(free_ms, due_ms - period.early, began_ms + period.every // 3)
        record = b"%d %d %d" % (free_ms, due_ms, began_ms if self._succeeded else self._last_ms)
        write = Transaction([CheckVersion(contender.path, -1), SetData(self._record, record, -1)])
        try:
            outcome = contender.session.persist(partial(contender.session.ask, write))[-1]
        except Unavailable as error:
            outcome = error
        super()._release_lease(contender)
        if isinstance(outcome, Exception):
            raise ReleaseUnconfirmed(f"the run of {quoted(self.name)} may not be recorded: {outcome!r}")
