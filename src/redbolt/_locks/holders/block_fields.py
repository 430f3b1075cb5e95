"""The fields of a `Block`, which documents them.

The Cython class in ``_core/fields.pxi`` replaces this one if the native engine is the default when redbolt is
imported. Both engines then work on the same objects. A new field goes into both files.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from redbolt._redis.engine.choice import choose, load

__all__ = ["USES_NATIVE_FIELDS", "BlockFields"]


class PureBlockFields:
    __slots__ = ("anchor", "caller", "lease", "watch")


def _is_native_the_default() -> bool:
    """Return whether the native engine is the default. With ``REDBOLT_ENGINE=pure``, the extension is not
    loaded at all, so a broken build does no harm.
    """
    try:
        return choose().name == "native"
    except ImportError, ValueError:  # the error is raised again when the first lock is created
        return False


USES_NATIVE_FIELDS: Final = _is_native_the_default()
"""Whether the Cython field classes are in use. The Cython acquire and release code requires them."""

if TYPE_CHECKING or not USES_NATIVE_FIELDS:  # noqa: SIM108 - mypy needs the statement
    BlockFields = PureBlockFields
else:
    BlockFields = load("native").BlockFields
