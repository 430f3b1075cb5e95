"""Logs warnings and background-thread errors once per process."""

from __future__ import annotations

import logging
import time
from functools import cache
from traceback import walk_tb
from types import TracebackType

__all__ = ["ErrorGuard", "warn_once"]

_ERROR_BACKOFF_S = 0.1


@cache
def warn_once(message: str) -> None:
    """Log a warning once per process. The text must be a constant, because it is cached forever."""
    logging.getLogger("redbolt").warning(message)


class ErrorGuard:
    """A context manager that keeps a background loop running after an exception. It logs the exception once
    per source line, and sleeps briefly before the next iteration.
    """

    def __init__(self, thread: str) -> None:
        self._thread = thread
        self._seen: set[object] = set()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if not isinstance(error, Exception):
            return False
        self.log(error)
        time.sleep(_ERROR_BACKOFF_S)
        return True

    def log(self, error: BaseException) -> None:
        """Log an exception that the thread has caught itself."""
        origin = type(error), *[(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)][-1:]
        if origin not in self._seen:
            self._seen.add(origin)
            logging.getLogger("redbolt").error("%s continues after an error", self._thread, exc_info=error)
