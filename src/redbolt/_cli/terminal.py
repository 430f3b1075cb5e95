"""The controlling terminal of `redbolt run`. Only the foreground process group can use it."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

__all__ = ["Terminal"]


class Terminal:
    """The terminal that controls this process, if there is one.

    A process that hands over the terminal must ignore SIGTTOU. Otherwise it is stopped when it takes the
    terminal back.
    """

    def __init__(self) -> None:
        try:
            self._fd = os.open("/dev/tty", os.O_RDWR)
        except OSError:
            self._fd = -1

    @property
    def group(self) -> int:
        """The foreground process group, or 0 if there is no terminal."""
        try:
            return os.tcgetpgrp(self._fd)
        except OSError:
            return 0

    def set_foreground(self, group: int) -> None:
        """Move a process group to the foreground."""
        with suppress(OSError):  # the terminal may have been closed
            os.tcsetpgrp(self._fd, group)

    @property
    def is_shared(self) -> bool:
        """Whether this process is in a pipeline, whose other end may use the terminal, as ``less`` does."""
        for file in (0, 1):
            with suppress(OSError):
                if stat.S_ISFIFO(os.fstat(file).st_mode):
                    return True
        return False
