"""What the locks of this process do: events for observers, and statistics.

Nothing is counted until somebody asks: `observe` and `stats` put a layer around the methods of all locks, and
without an observer there is none.
"""

from __future__ import annotations

import logging
import threading
import weakref
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Self, TypeAlias

import redbolt.asyncio.multi as async_multi
from redbolt import multi
from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.interrupts import is_interrupt
from redbolt._holders.calls import await_calls, make_calls
from redbolt._lock.asyncio import AsyncLock
from redbolt._lock.multi import Member, undo_of
from redbolt._lock.sync import SyncLock
from redbolt._transaction.asyncio import AsyncTransaction
from redbolt._transaction.sync import SyncTransaction
from redbolt.errors import LockError, LockLost, LockTimeout, NodesUnavailable, SetupError, TransactionError

if TYPE_CHECKING:
    from redbolt._engine.drivers import Sender, Step
    from redbolt._holders.calls import Calls
    from redbolt._holders.states import HolderState
    from redbolt._lock.asyncio import Caller
    from redbolt._lock.base import LockBase
    from redbolt._transaction.block import BlockTransaction
    from redbolt.lease import Lease

__all__ = ["BOUNDS", "Counts", "Event", "Histogram", "Stats", "group_of", "label_for", "observe", "stats"]

What: TypeAlias = Literal["acquired", "refused", "released", "lost", "failed"]
Observer: TypeAlias = "Callable[[Event], object]"

BOUNDS: Final = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60,
    300,
)  # fmt: skip
"""Upper bounds of the ranges in seconds in which times are counted. Longer ones have a range of their own."""
_MOST_GROUPS: Final = 200
_log = logging.getLogger("redbolt")


class Event(NamedTuple):
    """Something that a lock of this process has done.

    Attributes:
        what: "acquired"; "refused": somebody else had the lock, for as long as the caller has waited;
            "released"; "lost": found out at the release; "failed": the servers were not available.
        name: the key of the lock.
        type: the name of its class.
        seconds: for how long the caller has waited, or held the lock.
        renewals: how often the lease was renewed; for "released" and "lost".
        faults: the servers that could not answer, and why.
        lock: the lock object.
    """

    what: What
    name: str
    type: str
    seconds: float
    renewals: int = 0
    faults: Mapping[str, str] = {}
    lock: Any = None


def group_of(name: str) -> str:
    """The name without its variable parts: ``order:17`` belongs to ``order:*``."""
    return ":".join("*" if any(map(str.isdigit, part)) else part for part in name.split(":"))


def label_for(group: Callable[[str], str]) -> Callable[[str], str]:
    """The function, as exporters use it for a label. After `_MOST_GROUPS` values, `group_of` gives "..." for
    all others: names may contain what users type, and each value takes memory for good.
    """
    if group is not group_of:
        return group
    known: set[str] = set()

    def label(name: str) -> str:
        found = group_of(name)
        if found not in known:
            if len(known) >= _MOST_GROUPS:
                return "..."
            known.add(found)
        return found

    return label


# ---- observers ----

_observers: tuple[Observer, ...] = ()
_changing = threading.RLock()


def observe(observer: Observer) -> Callable[[], None]:
    """Have an observer called with each `Event` of all locks in this process, for threads and tasks.

    It is called in the thread of the lock's caller, who waits for it. What it raises is logged; what a
    signal handler raises meanwhile is for the caller. It may use locks, whose events are not reported.

    Returns:
        A function that ends this.
    """
    if not callable(observer):
        raise TypeError(f"the observer must be callable, not {type(observer).__name__}")
    _change(lambda now: (*now, observer))

    def stop() -> None:
        _change(lambda now: tuple(one for one in now if one is not observer))

    return stop


def _change(change: Callable[[tuple[Observer, ...]], tuple[Observer, ...]]) -> None:
    global _observers
    with _changing:
        _observers = change(_observers)
        for owner, name, observed in _LAYER:
            setattr(owner, name, observed if _observers else _PLAIN[owner, name])


_notifying: ContextVar[bool] = ContextVar("redbolt_notifying", default=False)


def _notify(event: Event) -> None:
    if _notifying.get():  # an observer uses a lock itself
        return
    try:
        _notifying.set(True)
        for observer in _observers:
            try:
                observer(event)
            except Exception as error:
                if is_interrupt(error):
                    raise  # it is for the caller
                _log.exception("an observer of locks has failed")
    finally:
        _notifying.set(False)


_began: weakref.WeakKeyDictionary[Lease, int] = weakref.WeakKeyDictionary()


class _Call:
    """Reports one call when it has ended."""

    def __init__(self, lock: LockBase) -> None:
        self._lock = lock
        self._began_ns = now_ns()

    def __enter__(self) -> Self:
        return self

    def report(self, what: What, renewals: int = 0, error: BaseException | None = None) -> None:
        """Report the event that ends now."""
        lock, engine = self._lock, self._lock._engine
        faults = dict(error.causes) if isinstance(error, LockError) else {}
        away = engine.unavailable()
        if away:
            for index, node in enumerate(engine.nodes):
                if away >> index & 1:
                    faults.setdefault(node.address, "it does not answer")
        name = lock._backend.key.decode(errors="backslashreplace")
        seconds = (now_ns() - self._began_ns) / 1e9
        _notify(Event(what, name, type(lock).__name__, seconds, renewals, faults, lock))


class _Acquiring(_Call):
    """Reports an acquire. ``holder`` has the lease if the lock was ``granted``."""

    granted = True

    def __init__(self, lock: LockBase, holder: HolderState | BlockTransaction) -> None:
        super().__init__(lock)
        self._holder = holder

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            lease = self._holder.lease if self.granted else None
            if lease is not None and lease.count == 1:
                _began[lease] = now_ns()
            self.report("acquired" if self.granted else "refused")
        elif isinstance(error, LockTimeout):  # of a transaction
            self.report("refused")
        elif isinstance(error, (NodesUnavailable, SetupError)):
            self.report("failed", error=error)


class _Releasing(_Call):
    """Reports a release, unless the caller still holds the lock behind it."""

    def __init__(self, lock: LockBase, lease: Lease | None) -> None:
        super().__init__(lock)
        self._counts = lease is not None and lease.count == 1
        if lease is not None:
            self._began_ns = _began.get(lease, lease.started_ns)
        self._renewal = None if lease is None else lease.renewal
        self._lost = "" if lease is None else lease.lost_reason

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._counts or not (error is None or isinstance(error, LockError)):
            return
        renewals = 0 if self._renewal is None else self._renewal.renewed
        released = error is None or isinstance(error, TransactionError)
        lost = self._lost or isinstance(error, LockLost)
        self.report("lost" if lost else "released" if released else "failed", renewals, error)


def _report_acquire(call: _Acquiring, undo: Callable[[], None], acquire: Callable[[], Any]) -> Calls:
    """Acquire a lock and report it. ``undo`` is called if that is interrupted, also by a signal that comes
    while an observer runs: the caller does not learn that it holds the lock.
    """
    try:
        with call:
            result = yield acquire
            call.granted = result is not False
            return result
    except BaseException:
        undo()
        raise


def _acquire(self: SyncLock, *args: Any, **kwargs: Any) -> Any:
    state, backend = self._current(), self._backend
    undo = undo_of(self._engine, Member(backend, state, backend.holders.number()))
    acquire = partial(_PLAIN[SyncLock, "acquire"], self, *args, **kwargs)
    return make_calls(_report_acquire(_Acquiring(self, state), undo, acquire))


async def _acquire_async(self: AsyncLock, caller: Caller | None, *args: Any, **kwargs: Any) -> Any:
    state, owner, engine = caller = caller or self._awaiting()  # another task may await the call for it
    undo = undo_of(engine, Member(self._backend, state, owner))
    acquire = partial(_PLAIN[AsyncLock, "_acquire"], self, caller, *args, **kwargs)
    return await await_calls(_report_acquire(_Acquiring(self, state), undo, acquire))


def _give_back(self: SyncLock, state: Any, lease: Lease | None, *args: Any) -> None:
    with _Releasing(self, lease):
        _PLAIN[SyncLock, "_give_back"](self, state, lease, *args)


async def _give_back_async(self: AsyncLock, engine: Any, state: Any, lease: Lease | None, *args: Any) -> None:
    with _Releasing(self, lease):
        await _PLAIN[AsyncLock, "_give_back"](self, engine, state, lease, *args)


def _enter(self: SyncTransaction) -> Any:
    enter = partial(_PLAIN[SyncTransaction, "__enter__"], self)
    return make_calls(_report_acquire(_Acquiring(self._lock, self), partial(_end, self, self.lease), enter))


async def _enter_async(self: AsyncTransaction) -> Any:
    enter = partial(_PLAIN[AsyncTransaction, "__aenter__"], self)
    return await await_calls(
        _report_acquire(_Acquiring(self._lock, self), partial(_end, self, self.lease), enter)
    )


def _exit(self: SyncTransaction, *error: Any) -> None:
    try:  # before any call, which could be interrupted
        with _Releasing(self._lock, self.lease):
            _PLAIN[SyncTransaction, "__exit__"](self, *error)
    except BaseException:
        _end(self)
        raise


async def _exit_async(self: AsyncTransaction, *error: Any) -> None:
    try:
        with _Releasing(self._lock, self.lease):
            await _PLAIN[AsyncTransaction, "__aexit__"](self, *error)
    except BaseException:
        _end(self)
        raise


def _end(transaction: SyncTransaction | AsyncTransaction, before: Lease | None = None) -> None:
    """End a transaction that was interrupted, unless it has no other lease than ``before``."""
    if transaction.lease is not before:
        transaction._abort(transaction._lock._engine)


def _take_at_once(engine: Sender, members: Sequence[Member]) -> Generator[Step, Any, bool]:
    """For the locks that a MultiLock acquires by one command."""
    calls = [_Acquiring(_lock_of(member), member.state) for member in members]
    undos = [undo_of(engine, member) for member in members]
    try:
        taken: bool = yield from _PLAIN[multi, "take_at_once"](engine, members)
        for call in calls if taken else ():  # if not, each is acquired alone
            with call:
                pass
        return taken
    except BaseException:
        for undo in undos:
            undo()
        raise


def _release_at_once(engine: Sender, members: Sequence[Member]) -> Generator[Step, Any, bool]:
    with ExitStack() as calls:
        for member in members:
            calls.enter_context(_Releasing(_lock_of(member), member.state.lease))
        released: bool = yield from _PLAIN[multi, "release_at_once"](engine, members)
        if not released:  # each is released alone
            calls.pop_all()
        return released


def _lock_of(member: Member) -> LockBase:
    lock = member.backend.lock()
    assert lock is not None  # the MultiLock refers to it
    return lock


_LAYER: Final[tuple[tuple[Any, str, Callable[..., Any]], ...]] = (
    (SyncLock, "acquire", _acquire),
    (SyncLock, "_give_back", _give_back),
    (AsyncLock, "_acquire", _acquire_async),
    (AsyncLock, "_give_back", _give_back_async),
    (SyncTransaction, "__enter__", _enter),
    (SyncTransaction, "__exit__", _exit),
    (AsyncTransaction, "__aenter__", _enter_async),
    (AsyncTransaction, "__aexit__", _exit_async),
    (multi, "take_at_once", _take_at_once),
    (multi, "release_at_once", _release_at_once),
    (async_multi, "take_at_once", _take_at_once),
    (async_multi, "release_at_once", _release_at_once),
)
_PLAIN: Final = {(owner, name): getattr(owner, name) for owner, name, _ in _LAYER}


# ---- statistics ----


@dataclass
class Histogram:
    """How often times were how long.

    Attributes:
        count: how many there were.
        sum: all of them together, in seconds.
        ranges: how many were up to each of the `BOUNDS` and above the one before; the last number is for
            longer ones.
    """

    count: int = 0
    sum: float = 0.0
    ranges: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))

    def add(self, seconds: float) -> None:
        """Count one."""
        self.count += 1
        self.sum += seconds
        self.ranges[bisect_left(BOUNDS, seconds)] += 1

    def quantile(self, share: float) -> float:
        """The time in seconds that this share of them has not exceeded, rounded up to one of the `BOUNDS`;
        infinite beyond the last.
        """
        wanted, seen = share * self.count, 0
        for bound, count in zip((*BOUNDS, float("inf")), self.ranges, strict=True):
            seen += count
            if seen >= wanted:
                return bound
        return 0.0


@dataclass
class Counts:
    """What some locks have done.

    Attributes:
        acquired, refused, released, lost, failed: how often; see `Event.what`.
        renewed: how often the leases were renewed that have ended.
        waited: for how long the callers have waited that have acquired a lock.
        held: for how long locks were held.
    """

    acquired: int = 0
    refused: int = 0
    released: int = 0
    lost: int = 0
    failed: int = 0
    renewed: int = 0
    waited: Histogram = field(default_factory=Histogram)
    held: Histogram = field(default_factory=Histogram)

    def add(self, event: Event) -> None:
        """Count an event."""
        setattr(self, event.what, getattr(self, event.what) + 1)
        self.renewed += event.renewals
        if event.what == "acquired":
            self.waited.add(event.seconds)
        elif event.what in ("released", "lost"):
            self.held.add(event.seconds)


@dataclass
class Stats(Counts):
    """What all locks of the process have done.

    Attributes:
        groups: the same for locks with similar names; see `group_of`. After the first 200 groups, all others
            count as "...".
        faults: how often each server could not answer.
    """

    groups: dict[str, Counts] = field(default_factory=dict)
    faults: Counter[str] = field(default_factory=Counter)

    def add(self, event: Event) -> None:
        """Count an event."""
        super().add(event)
        group = group_of(event.name)
        if group not in self.groups and len(self.groups) >= _MOST_GROUPS:
            group = "..."
        self.groups.setdefault(group, Counts()).add(event)
        self.faults.update(event.faults.keys())


class _Collector:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin to count, also in a forked child, where another thread's lock would never be released."""
        self._stats = Stats()
        self._lock = threading.RLock()  # reentrant: a signal handler may use a lock, too

    def __call__(self, event: Event) -> None:
        with self._lock:
            self._stats.add(event)

    def read(self) -> Stats:
        from copy import deepcopy

        with self._lock:
            return deepcopy(self._stats)


_collectors: list[_Collector] = []


def stats() -> Stats:
    """Return what the locks of this process have done since the first call, which begins to count."""
    with _changing:
        if not _collectors:
            _collectors.append(_Collector())
            observe(_collectors[0])
    return _collectors[0].read()


def _forked() -> None:
    global _changing
    _changing = threading.RLock()
    for collector in _collectors:
        collector.reset()


process.on_fork(_forked)
