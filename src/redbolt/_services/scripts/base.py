"""The base class of `Stock` and `RateLimiter`. Each call runs one script, without holding a lock."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any, ClassVar

from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.signatures import options_of
from redbolt._locks.redis.base.attributes import misspelt_keyword_error
from redbolt._locks.redis.base.base import LockBase

__all__ = ["ScriptBase"]


class ScriptBase(OptionGuardMixin):
    """Stores the server and options in an internal lock that is never acquired.

    This reuses the lock's validation, pickling and redirection to test servers.
    """

    _lock_type: ClassVar[type[LockBase]]
    # True if the name may contain private data; see `redbolt._base.events.Span`.
    _is_name_private: ClassVar[bool] = False
    _lock: LockBase
    _init_marker_attribute = "_lock"

    def _apply_option_change(self, name: str, value: Any) -> bool:
        is_changeable = name in ("blocking", "blocking_timeout") and name in options_of(type(self))
        if is_changeable:
            # Copy the lock before changing it, because shallow copies of this object share the same lock.
            self._lock = copy(self._lock)
            setattr(self._lock, name, value)
        return is_changeable

    def _unknown_keyword_error(self, options: Mapping[str, Any], known: frozenset[str]) -> TypeError:
        unknown = min(options.keys() - known)
        return misspelt_keyword_error(f"{type(self).__name__}()", unknown, options_of(type(self)))

    def __repr__(self) -> str:
        return repr(self._lock).replace(type(self._lock).__name__, type(self).__name__, 1)
