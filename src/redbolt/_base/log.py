"""Warnings that a process logs only once."""

from __future__ import annotations

import logging
from functools import cache

__all__ = ["warn_once"]


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it before. The text must be a constant, as it is kept."""
    logging.getLogger("redbolt").warning(message)
