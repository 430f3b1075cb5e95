"""The base of `Stock` and `RateLimiter`, whose calls are one script each, and hold no lock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from redbolt._lock.base import LockBase

__all__ = ["ScriptBase"]


class ScriptBase:
    """Keeps the server and the options in a lock that is never acquired. So they are checked, pickled and
    redirected in tests like those of any lock.
    """

    _lock_type: ClassVar[type[LockBase]]
    _is_name_private: ClassVar[bool] = False  # see `redbolt._base.events.Span`
    _lock: LockBase

    def _check_keywords(self, options: Mapping[str, Any], known: frozenset[str]) -> TypeError:
        unknown = min(options.keys() - known)
        return TypeError(f"{type(self).__name__}() got an unexpected keyword argument {unknown!r}")

    def __repr__(self) -> str:
        return repr(self._lock).replace(type(self._lock).__name__, type(self).__name__, 1)
