"""Warns when the renewal of a lock ends without a release, because its object or its holder is gone."""

from __future__ import annotations

import atexit
import logging
import weakref
from collections.abc import Callable
from types import MethodType
from typing import Any

from redbolt._base import process
from redbolt._base.interpreter import get_frame
from redbolt._locks.holders.labels import is_library
from redbolt.errors import quoted

__all__ = ["expect_release", "expected_releases", "forget", "on_freed", "warn"]

_log = logging.getLogger("redbolt")

expected_releases: dict[int, weakref.ref[Any]] = {}
"""Weak references to the leases that should be released, by id. A lease cannot store its own reference,
because the garbage collector skips the callback of a weak reference that is itself garbage.
"""


def expect_release(lease: object, key: bytes, label: bytes, is_lost: Callable[[], object] = bool) -> None:
    """Arrange a warning in case the lease is garbage-collected before `forget` is called. ``label`` ends with
    the file and line of the acquire, or is empty.
    """
    details = id(lease), key, label or _call_site(), is_lost
    expected_releases[id(lease)] = weakref.ref(lease, MethodType(on_freed, details))


def forget(lease: object) -> None:
    """Cancel the warning for a lease."""
    expected_releases.pop(id(lease), None)


def warn(lease: object, reason: str) -> None:
    """Log the unreleased-lock warning now, if the lease was registered with `expect_release`."""
    reference = expected_releases.get(id(lease))
    if reference is not None and isinstance(reference.__callback__, MethodType):
        details: Any = reference.__callback__.__self__
        on_freed(details, reference, reason)


def on_freed(
    details: tuple[Any, ...], reference: object, reason: str = "the lock object was garbage-collected"
) -> None:
    """Log the warning for a lease that was not released. It is the callback of the weak references in
    `expected_releases`.
    """
    lease_id, key, label, is_lost = details
    if expected_releases.pop(lease_id, None) is None or process.fork_is_pending() or is_lost():
        return
    call_site = b":".join(label.split(b":")[-2:]).decode(errors="replace")
    _log.warning(
        "lock %s, acquired at %s, was not released and is no longer renewed: %s. It expires with its lease",
        quoted(key),
        call_site,
        reason,
    )


def _call_site() -> bytes:
    frame = get_frame(1)
    while is_library(frame.f_globals.get("__name__", "")) and (outer := frame.f_back) is not None:
        frame = outer
    return f"{frame.f_code.co_filename}:{frame.f_lineno}".encode(errors="replace")


atexit.register(expected_releases.clear)
process.on_fork(expected_releases.clear)
