"""Detects file descriptors that the application has closed, and whose numbers it may have reused.

Counterparts: _core/portable.h.
"""

from __future__ import annotations

from typing import Final

from redbolt._base.system import files

__all__ = ["NO_IDENTITY", "FileIdentity", "identity"]

type FileIdentity = tuple[int, int]
"""The device and inode numbers, which uniquely identify an open socket."""

NO_IDENTITY: Final[FileIdentity] = (-1, -1)


def identity(fd: int) -> FileIdentity:
    """Return the device and inode numbers of a descriptor, or NOBODY if it is closed."""
    try:
        found = files.fstat(fd)
    except OSError:
        return NO_IDENTITY
    return found.st_dev, found.st_ino
