"""Tells which async idempotent functions the current code belongs to.

Such a function runs in a shield, which postpones each cancellation that comes from other code.
"""

from contextvars import ContextVar
from typing import Final

__all__ = ["ShieldIds", "enclosing_shields"]

type ShieldIds = tuple[object, ...]

# There are several if idempotent functions are nested.
enclosing_shields: Final[ContextVar[ShieldIds]] = ContextVar("redbolt_shields", default=())
