"""Constructor hooks that let a test redirect all locks; see `redbolt.local.isolated_locks`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

__all__ = ["redirect", "redirects"]

redirects: Final[list[Callable[[Any], None]]] = []
"""The active redirects, innermost last. Each points a lock at a temporary server. Empty outside of tests."""


def redirect(lock: object) -> None:
    """Apply the active redirects to a new lock object."""
    for apply in redirects[:]:
        apply(lock)
