"""The holder states of threads, for one lock object or for all objects of a name."""

from __future__ import annotations

import threading
from asyncio import _get_running_loop
from typing import Protocol

from redbolt._base import process
from redbolt._base.process import ThreadLocal
from redbolt._engine import Engine
from redbolt._holders.blocks import is_inside
from redbolt._holders.loss_notifier import OnLost
from redbolt._holders.states import HolderState, StatesByName, name_of
from redbolt.lease import Lease

__all__ = ["ThreadHolders", "holders_of_name", "holders_of_object"]


class _States(Protocol):
    def get(self) -> HolderState:
        """The state of the calling thread."""


class ThreadHolders:
    """Threads as holders; see `redbolt._holders.states.Holders`."""

    noun = "thread"

    def __init__(self, states: _States) -> None:
        self.current = states.get

    def number(self) -> int:
        return self.current().owner or process.owner()

    def is_inside(self, lease: Lease) -> bool:
        # Tasks of a running event loop share the thread, and waiting would block them all.
        return lease.count > lease.blocks or is_inside(lease) or _get_running_loop() is not None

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


def holders_of_object(thread_local: bool) -> ThreadHolders:
    """Threads as holders through one lock object: one holder state for each thread, or without
    ``thread_local`` one for all threads.
    """
    return ThreadHolders(ThreadLocal(HolderState) if thread_local else _OneState())


# ---- through all objects of a name ----

_of_thread = ThreadLocal(StatesByName[HolderState])


class _StatesOfName:
    __slots__ = ("_name",)

    def __init__(self, engine: Engine, key: bytes) -> None:
        self._name = name_of(engine, key)

    def get(self) -> HolderState:
        states = _of_thread.get()
        return states.get(self._name) or states.add(self._name, HolderState())


def holders_of_name(engine: Engine, key: bytes) -> ThreadHolders:
    """Threads as holders through any lock object with these nodes and this name: one state for each."""
    return ThreadHolders(_StatesOfName(engine, key))
