"""The error for an optional dependency that is not installed."""

from __future__ import annotations

__all__ = ["missing_extra"]


def missing_extra(what: str, module: str, *packages: str) -> ModuleNotFoundError:
    """Return the error to raise if ``what`` cannot import ``module``, which ``packages`` provide.

    The message names those packages instead of the extra, because ``pip install redbolt[extra]`` would look
    for redbolt on a package index.
    """
    return ModuleNotFoundError(
        f"{what} needs the module {module}: run `pip install {' '.join(packages or [module])}`", name=module
    )
