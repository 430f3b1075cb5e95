"""The holder states of threads, for one lock object or for all objects of a name."""

from __future__ import annotations

import threading
import weakref
from asyncio import _get_running_loop
from functools import partial
from typing import Protocol

from redbolt._base import process
from redbolt._base.process import ThreadLocal
from redbolt._engine import Engine
from redbolt._holders.blocks import is_inside
from redbolt._holders.loss_notifier import OnLost
from redbolt._holders.requests import current_request, warn_if_shared
from redbolt._holders.states import HolderState, Name, StatesByName
from redbolt.lease import Lease

__all__ = ["CallingThread", "ThreadHolders", "holders_of_name", "holders_of_object"]


class CallingThread:
    """A thread, as a fast block keeps it: another thread can find its holder state by this."""

    __slots__ = ("generation", "owner", "states", "thread")

    def __init__(self) -> None:
        self.generation = process.generation
        self.owner = process.owner()
        self.thread = threading.current_thread()
        self.states = _of_thread.get()


class _States(Protocol):
    def get(self) -> HolderState:
        """The state of the calling thread."""

    def of(self, caller: CallingThread) -> HolderState:
        """The state of any thread, before `get` is first called."""


class ThreadHolders:
    """Threads as holders; see `redbolt._holders.states.Holders`."""

    noun = "thread"

    def __init__(self, states: _States) -> None:
        self.current = states.get
        self._states = states

    def state_of(self, caller: CallingThread) -> tuple[int, HolderState]:
        state = self._states.of(caller)
        return state.owner or caller.owner, state

    def number(self) -> int:
        return self.current().owner or process.owner()

    def is_inside(self, lease: Lease) -> bool:
        # Tasks of a running event loop share the thread, and waiting would block them all.
        return lease.count > lease.blocks or is_inside(lease) or _get_running_loop() is not None

    def note_request(self, lease: Lease) -> None:
        lease._request = current_request()

    def note_reentry(self, lease: Lease) -> None:
        warn_if_shared(lease)

    def sender(self, engine: Engine) -> Engine:
        return engine

    def listener(self, on_lost: OnLost) -> OnLost:
        return on_lost

    def guard_renewal(self, state: HolderState, lease: Lease) -> None:
        state.guard_renewal(lease)


class _OneState:
    """One state that all threads share."""

    __slots__ = ("_state",)

    def __init__(self) -> None:
        self._state = HolderState(0)

    def get(self) -> HolderState:
        if threading.local is not process.thread_kind:
            process.check_process()
        return self._state

    def of(self, caller: CallingThread) -> HolderState:
        return self._state


class _StateOfEach(ThreadLocal[HolderState]):
    """One state for each thread."""

    __slots__ = ("_prepared",)

    def __init__(self) -> None:
        self._prepared: list[weakref.ref[HolderState]] = []  # weak: a state ends with its thread and block
        super().__init__(partial(_first_state, self._prepared))

    def of(self, caller: CallingThread) -> HolderState:
        self._prepared[:] = [weakref.ref(state := HolderState(caller.owner))]
        return state


def _first_state(prepared: list[weakref.ref[HolderState]]) -> HolderState:
    """The state that `_StateOfEach.of` has prepared for the calling thread, or a new one."""
    for reference in prepared:
        if (state := reference()) is not None and state.owner == process.owner():
            return state
    return HolderState()


def holders_of_object(thread_local: bool) -> ThreadHolders:
    """Threads as holders through one lock object: one holder state for each thread, or without
    ``thread_local`` one for all threads.
    """
    return ThreadHolders(_StateOfEach() if thread_local else _OneState())


# ---- through all objects of a name ----

_of_thread = ThreadLocal(StatesByName[HolderState])


class _StatesOfName:
    __slots__ = ("_name",)

    def __init__(self, name: Name) -> None:
        self._name = name

    def get(self) -> HolderState:
        states = _of_thread.get()
        states.prune()  # `of` adds states, and cannot do that
        return states.find(self._name) or states.add(self._name, HolderState())

    def of(self, caller: CallingThread) -> HolderState:
        return caller.states.setdefault(self._name, HolderState(caller.owner))


def holders_of_name(name: Name) -> ThreadHolders:
    """Threads as holders through any lock object of this name: one state for each."""
    return ThreadHolders(_StatesOfName(name))
