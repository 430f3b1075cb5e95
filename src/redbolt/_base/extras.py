"""The error for an optional dependency that is not installed."""

from __future__ import annotations

__all__ = ["missing_extra"]


def missing_extra(what: str, module: str, *packages: str) -> ModuleNotFoundError:
    """The error to raise if ``what`` cannot import ``module``, which ``packages`` provide.

    It names those packages, not the extra: ``pip install redbolt[extra]`` would ask an index for redbolt.
    """
    return ModuleNotFoundError(
        f"{what} needs the module {module}: run `pip install {' '.join(packages or [module])}`", name=module
    )
