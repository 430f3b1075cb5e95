"""The holder states of tasks, for one lock object or for all objects of a name, and how tasks are notified of
a loss.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import weakref
from asyncio import Task, _get_running_loop, current_task
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from redbolt._base import process
from redbolt._base.arguments import Seconds
from redbolt._base.clock import wake_sleepers
from redbolt._engine import Engine
from redbolt._engine.event_loop import Loop, LoopEngine, current, loop_engine
from redbolt._holders.loss_notifier import OnLost, losses_of
from redbolt._holders.states import HolderState, Name, StatesByName
from redbolt.errors import quoted
from redbolt.lease import Lease, Loss

__all__ = [
    "NOBODY",
    "Cells",
    "Lost",
    "SharedCells",
    "TaskHolders",
    "TaskState",
    "holders_of_name",
    "holders_of_object",
    "number_of",
    "running_task",
]  # fmt: skip

_log = logging.getLogger("redbolt")


def running_task() -> Task[Any] | None:
    """The running task, or None."""
    loop = _get_running_loop()
    return None if loop is None else current_task(loop)


_numbers: weakref.WeakKeyDictionary[Task[Any], int] = weakref.WeakKeyDictionary()


def number_of(task: Task[Any]) -> int:
    """The number of a task. No other task or thread ever gets the same number."""
    number = _numbers.get(task)
    if number is None:
        number = _numbers.setdefault(task, process.number())
    return number


class TaskState(HolderState):
    """The holder state of one task, or of all tasks together if ``task`` is None. It ends with the task."""

    __slots__ = ("_ends", "caller", "task")

    def __init__(self, task: Task[Any] | None = None) -> None:
        self.task: Callable[[], Task[Any] | None] = _no_task if task is None else weakref.ref(task)
        # The task's number, the engine that it has last used here, and that of its loop for this engine.
        self.caller: tuple[int, weakref.ref[Engine], weakref.ref[LoopEngine]] | None = None
        HolderState.__init__(self, 0)
        self._ends = False

    def end_with_task(self) -> None:
        """End renewal of the lease when the task is done, even if the task object is still referenced."""
        task = self.task()
        if task is not None and not self._ends:
            self._ends = True
            cells = _renewing.get(task)
            if cells is None:
                cells = _renewing[task] = weakref.WeakSet()
                task.add_done_callback(_end)  # only one, however many locks the task uses
            cells.add(self)


_renewing: weakref.WeakKeyDictionary[Task[Any], weakref.WeakSet[TaskState]] = weakref.WeakKeyDictionary()


def _no_task() -> None:
    return None


def _end(task: Task[Any]) -> None:
    for task_state in _renewing.pop(task, ()):
        lease = None if task_state.renewal_guard is None else task_state.renewal_guard.lease
        if lease is not None and not lease.blocks:  # a block in a generator may continue in another task
            lease.abandon()


NOBODY: Final = TaskState()
"""The holder state outside of tasks: it never has a lease."""


class Cells:
    """The holder states of the tasks that use one lock object."""

    __slots__ = ("_cells", "_last")

    def __init__(self) -> None:
        self._cells: weakref.WeakKeyDictionary[Task[Any], TaskState] = weakref.WeakKeyDictionary()
        self._last: weakref.ref[TaskState] | Callable[[], None] = (
            _no_task  # cache: the same one is usually needed again
        )

    def of(self, task: Task[Any]) -> TaskState:
        """The holder state of a task; created if there is none."""
        last = self._last()
        if last is not None and last.task() is task:
            return last
        task_state = self._cells.get(task)
        if task_state is None:
            task_state = self._cells[task] = TaskState(task)
        self._last = weakref.ref(task_state)
        return task_state

    def find(self, task: Task[Any]) -> TaskState:
        """The holder state of a task, for reading only; `NOBODY` if there is none."""
        return self._cells.get(task, NOBODY)


_shared: weakref.WeakKeyDictionary[Task[Any], StatesByName[TaskState]] = weakref.WeakKeyDictionary()


class SharedCells:
    """The holder states of the tasks that use one lock through any object with the same nodes and name."""

    __slots__ = ("_name",)

    def __init__(self, name: Name) -> None:
        self._name = name

    def of(self, task: Task[Any]) -> TaskState:
        """The holder state of a task; created if there is none."""
        cells = _shared.get(task)
        if cells is None:
            cells = _shared[task] = StatesByName()
        return cells.find(self._name) or cells.add(self._name, TaskState(task))

    def find(self, task: Task[Any]) -> TaskState:
        """The holder state of a task, for reading only; `NOBODY` if there is none."""
        cells = _shared.get(task)
        return NOBODY if cells is None else cells.find(self._name) or NOBODY


class _CellsOf(Protocol):
    def of(self, task: Task[Any]) -> TaskState: ...
    def find(self, task: Task[Any]) -> TaskState: ...


class TaskHolders:
    """Tasks as holders; see `redbolt._holders.states.Holders`."""

    noun = "task"

    def __init__(self, engine: Engine, cells: _CellsOf | None) -> None:
        """``cells``: the holder states of the tasks; None: all tasks share one state."""
        self._engine = engine
        self._cells = cells
        self._all = TaskState() if cells is None else NOBODY

    def current(self) -> TaskState:
        if self._cells is None:
            return self._all
        task = running_task()
        return NOBODY if task is None else self._cells.find(task)

    def number(self) -> int:
        task = running_task()
        return 0 if task is None else number_of(task)

    def state_of(self, caller: weakref.ref[Task[Any]]) -> tuple[int, TaskState]:
        task = caller()
        if task is None:  # it is being destroyed, or its block is in a generator that another task continues
            return process.number(), self._all if self._cells is None else TaskState()
        return number_of(task), self._all if self._cells is None else self._cells.of(task)

    def caller(self) -> tuple[TaskState, int, LoopEngine] | None:
        """The running task's holder state and number, and the engine of its loop; None if no task runs."""
        task = running_task()
        if task is None:
            return None
        if self._cells is None:
            return self._all, number_of(task), loop_engine(self._engine)
        task_state = self._cells.of(task)
        caller = task_state.caller
        # Locks with other logins share the state, and the loop drops idle engines.
        if caller is None or caller[1]() is not self._engine or (engine := caller[2]()) is None:
            engine = loop_engine(self._engine)
            caller = task_state.caller = number_of(task), weakref.ref(self._engine), weakref.ref(engine)
        return task_state, caller[0], engine

    def is_inside(self, lease: Lease) -> bool:
        return True

    def note_request(self, lease: Lease) -> None:
        """Nothing to record: each task is a holder of its own."""

    note_reentry = note_request

    def sender(self, engine: Engine) -> LoopEngine:
        return loop_engine(engine)

    def listener(self, on_lost: OnLost) -> OnLost:
        return partial(_call_in_loop, weakref.ref(current()), on_lost)

    def guard_renewal(self, state: HolderState, lease: Lease) -> None:
        state.guard_renewal(lease)
        if isinstance(state, TaskState):
            state.end_with_task()


def holders_of_object(engine: Engine, thread_local: bool) -> TaskHolders:
    """Tasks as holders through one lock object: one holder state for each task, or without ``thread_local``
    one for all tasks.
    """
    return TaskHolders(engine, Cells() if thread_local else None)


def holders_of_name(engine: Engine, name: Name) -> TaskHolders:
    """Tasks as holders through any lock object of this name: one holder state for each."""
    return TaskHolders(engine, SharedCells(name))


# ---- notification of a loss ----


class Lost(Loss):
    """The loss of a lease, for tasks to wait for."""

    __slots__ = ("_engine",)

    def __init__(self, lease: Lease | None, engine: Engine) -> None:
        super().__init__(lease)
        self._engine = engine

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost.

        Args:
            timeout: seconds to wait; None (the default): as long as the lease is held.

        Returns:
            True if the lease was lost; False if it was released or the time is over.
        """
        lease, loop = self._lease, current()
        for end_ns in self._wake_times(timeout):
            assert lease is not None
            lease.expect()
            if lease.renewal is not None:
                losses_of(self._engine).listen(lease, _wake_sleepers)
            await loop.sleep_until(end_ns, unless=partial(lease.ends_before, end_ns))
        return self.is_set()


def _wake_sleepers(lease: Lease, reason: str) -> None:
    wake_sleepers()


def _call_in_loop(there: weakref.ref[Loop], on_lost: OnLost, lease: Lease, reason: str) -> None:
    loop = there()
    if loop is not None:
        loop.soon(partial(_call, on_lost, lease, reason))


def _call(on_lost: OnLost, lease: Lease, reason: str) -> None:
    """Call ``on_lost`` in the loop. The result may be awaitable."""
    try:
        result = on_lost(lease, reason)
        if inspect.isawaitable(result):
            task = asyncio.ensure_future(result)
            current().waiting.add(task)
            task.add_done_callback(partial(_called, lease))
    except Exception:
        _log.exception("on_lost of lock %s has failed", quoted(lease.key))


def _called(lease: Lease, task: asyncio.Future[Any]) -> None:
    current().waiting.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("on_lost of lock %s has failed", quoted(lease.key), exc_info=error)


process.on_fork(_numbers.clear)
