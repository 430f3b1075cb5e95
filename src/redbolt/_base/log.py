"""What a process logs only once: warnings, and the errors of its background threads."""

from __future__ import annotations

import logging
import time
from functools import cache
from traceback import walk_tb
from types import TracebackType

__all__ = ["Survivor", "warn_once"]

_PAUSE_S = 0.1


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it before. The text must be a constant, as it is kept."""
    logging.getLogger("redbolt").warning(message)


class Survivor:
    """A context manager for each pass of a background thread. It logs an exception, once for each place that
    raises it, and lets the thread go on after a pause.
    """

    def __init__(self, thread: str) -> None:
        self._thread = thread
        self._seen: set[object] = set()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if not isinstance(error, Exception):
            return False
        self.note(error)
        time.sleep(_PAUSE_S)
        return True

    def note(self, error: BaseException) -> None:
        """Log an exception that the thread has caught itself."""
        origin = type(error), *[(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)][-1:]
        if origin not in self._seen:
            self._seen.add(origin)
            logging.getLogger("redbolt").error("%s continues after an error", self._thread, exc_info=error)
