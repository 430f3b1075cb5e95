"""Tells from a program's standard error whether it failed only because the machine was slow."""

from __future__ import annotations

import re

from tests.support.time_checks import Late

# By name, because some programs must start before redbolt is imported.
TIME_LIMITS = {
    "Late",
    "TimeoutError",
    "Empty",
    "TimeoutExpired",
    "LockTimeout",
    "NodesUnavailable",
    "ReleaseUnconfirmed",
}
FAILED_CHECKS = {"AssertionError", "Failed"}

HEADER = "Traceback (most recent call last):\n"
CAUSE = "The above exception was the direct cause of the following exception:"
CONTEXT = "During handling of the above exception, another exception occurred:"


class ChildFailed(AssertionError):
    """A forked child has exited with an error. Its own traceback says which."""


def _error_of(traceback: str) -> str:
    """The name of the error's class: it begins the first line that is not indented."""
    found = re.search(r"(?m)^[\w.]+", traceback)
    return found[0].rpartition(".")[2] if found else ""


def is_only_late(errors: str) -> bool:
    """Whether all tracebacks in ``errors``, also those of threads and children, report time limits."""
    tracebacks = errors.split(HEADER)[1:]
    names = [_error_of(traceback) for traceback in tracebacks]
    uncaught = set()
    for place, traceback in enumerate(tracebacks):
        link = traceback.rstrip().rpartition("\n")[2]
        if link == CAUSE and names[place + 1 : place + 2] == ["Late"]:
            continue  # the check of time itself
        if link not in (CAUSE, CONTEXT) or names[place] in FAILED_CHECKS:
            uncaught.add(names[place])

    uncaught.discard(ChildFailed.__name__)
    return bool(uncaught) and uncaught <= TIME_LIMITS


def failure(message: str, code: int, errors: str) -> AssertionError:
    """The error for a program with this exit code and standard error. A crash is never `Late`."""
    return Late(message) if code >= 0 and is_only_late(errors) else AssertionError(message)
