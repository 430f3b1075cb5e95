"""The shortcuts of profiles. The native ones are loaded with the first profile on the native engine."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module

from redbolt._holders.fast_blocks import SHARED, FastBlocks
from redbolt._profile.layout import Layout, StringLayout
from redbolt._profile.profile import Profile
from redbolt._profile.python_blocks import PythonBlocks
from redbolt.lease import NEVER

__all__ = ["blocks_for", "set_up_known"]


def _not_known(*arguments: object) -> bool:
    return False


set_up_known: Callable[..., bool] = _not_known
"""Sets up a lock whose profile is in the cache, or returns False; see ``_core/profiles.pxi``."""


def blocks_for(
    profile: Profile, kind: type, plain_methods: tuple[tuple[str, object], ...], layout: type[Layout]
) -> FastBlocks | None:
    """What begins the fast blocks of a profile; None if its locks need more than an attempt and a renewal."""
    global set_up_known
    core, options = (
        import_module("redbolt._core") if profile.engine_kind == "native" else None,
        profile.options,
    )
    if core is not None:
        set_up_known = core.set_up_known
    if options.fence or options.replicas or options.terms.hold_ns != NEVER:
        return None
    if core is None:
        return PythonBlocks()
    blocks: FastBlocks = core.FastBlocks(SHARED, kind, plain_methods, layout, profile, layout is StringLayout)
    return blocks
