"""Loads the Cython lock constructor and lock operations when a lock first uses the native engine."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING

from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.profile.profile import Profile

if TYPE_CHECKING:
    from redbolt._locks.redis.operations.steps_protocol import LockSteps

__all__ = ["set_up_from_cache", "steps_for"]


def _report_cache_miss(*arguments: object) -> bool:
    return False


set_up_from_cache: Callable[..., bool] = _report_cache_miss
"""Initialize a lock from its cached `Profile`. Return False on a cache miss. See ``_core/profiles.pxi``."""


def steps_for(profile: Profile, layout: type[Layout]) -> LockSteps:
    """Return the Cython implementation of `_locks.redis.operations.steps` for locks with this `Profile`."""
    global set_up_from_cache
    core = import_module("redbolt._core")
    set_up_from_cache = core.set_up_from_cache
    steps: LockSteps = core.Steps(profile, layout)
    return steps
