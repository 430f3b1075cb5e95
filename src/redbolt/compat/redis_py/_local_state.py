"""Reads the attributes that redbolt keeps in a redis-py lock's ``local``.

A subclass may replace ``local``, for example with a wrapper of a context variable. Its ``__getattr__`` may
raise any error or return anything, and ``getattr`` would call it. So each read uses ``__getattribute__``.

An uncontended acquire and release have no room in their budget of Python calls for `local_state`. They read
``__dict__`` directly if the type of ``local`` is in `PLAIN_LOCALS`.
"""

from __future__ import annotations

import _thread
from types import SimpleNamespace
from typing import Any, Final

from redbolt._base.clock import now_ns

__all__ = ["PLAIN_LOCALS", "local_state", "note_undos_ended", "undos_ended_ns"]

PLAIN_LOCALS: Final = frozenset({_thread._local, SimpleNamespace})
"""The types of ``local`` that redis-py uses. They always have a dictionary."""


def local_state(lock: Any) -> dict[str, Any]:
    """Return the attributes of ``lock.local``. If it has no dictionary, return a new one."""
    try:
        state: dict[str, Any] = lock.local.__getattribute__("__dict__")
    except AttributeError:
        return {}
    return state


def note_undos_ended(lock: Any) -> None:
    """Record that the engine has finished undoing the failed attempts of the lock's current acquire."""
    local_state(lock)["_redbolt_undos_ended_ns"] = now_ns()


def undos_ended_ns(lock: Any) -> int:
    """Return the time of the last `note_undos_ended`, or 0. Only a release deletes the token after that."""
    ended_ns: int = local_state(lock).get("_redbolt_undos_ended_ns", 0)
    return ended_ns
