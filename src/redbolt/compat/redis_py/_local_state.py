"""Reads the attributes that redbolt keeps in a redis-py lock's ``local``.

A subclass may replace ``local``, for example with a wrapper of a context variable. Its ``__getattr__`` may
raise any error or return anything, and ``getattr`` would call it. So each read uses ``__getattribute__``.

The reads of an uncontended acquire and release repeat `local_state` inline, because their budget of Python
calls has no room for it. They are in `_wrappers`, `_waiting.is_generated` and `Replacements._sender_for`.
"""

from __future__ import annotations

from typing import Any

__all__ = ["local_state"]


def local_state(lock: Any) -> dict[str, Any]:
    """Return the attributes of ``lock.local``. If it has no dictionary, return a new one."""
    try:
        state: dict[str, Any] = lock.local.__getattribute__("__dict__")
    except AttributeError:
        return {}
    return state
