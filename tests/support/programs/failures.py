"""Tells from a program's standard error whether it failed only because the machine was slow."""

from __future__ import annotations

import re

from tests.support.timing_checks import TimingFailure

# The errors are listed by name, because some programs must start before redbolt is imported.
TIMEOUT_ERRORS = {
    "TimingFailure",
    "TimeoutError",
    "Empty",
    "TimeoutExpired",
    "LockTimeout",
    "NodesUnavailable",
    "ReleaseUnconfirmed",
}
ASSERTION_ERRORS = {"AssertionError", "Failed"}

HEADER = "Traceback (most recent call last):\n"
CAUSE = "The above exception was the direct cause of the following exception:"
CONTEXT = "During handling of the above exception, another exception occurred:"


class ChildFailed(AssertionError):
    """A forked child has exited with an error. The child's own traceback has the details."""


def _error_of(traceback: str) -> str:
    """The name of the error's class: it begins the first line that is not indented."""
    found = re.search(r"(?m)^[\w.]+", traceback)
    return found[0].rpartition(".")[2] if found else ""


def has_only_timeouts(errors: str) -> bool:
    """Whether all tracebacks in ``errors``, including those of threads and children, report timeouts."""
    tracebacks = errors.split(HEADER)[1:]
    names = [_error_of(traceback) for traceback in tracebacks]
    uncaught = set()
    for index, traceback in enumerate(tracebacks):
        link = traceback.rstrip().rpartition("\n")[2]
        if link == CAUSE and names[index + 1 : index + 2] == ["TimingFailure"]:
            continue  # the assertion that the timing check wraps
        if link not in (CAUSE, CONTEXT) or names[index] in ASSERTION_ERRORS:
            uncaught.add(names[index])

    uncaught.discard(ChildFailed.__name__)
    return bool(uncaught) and uncaught <= TIMEOUT_ERRORS


def failure(message: str, code: int, errors: str) -> AssertionError:
    """The error for a program with this exit code and standard error. A crash is never `TimingFailure`."""
    return TimingFailure(message) if code >= 0 and has_only_timeouts(errors) else AssertionError(message)
