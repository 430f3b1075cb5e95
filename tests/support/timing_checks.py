"""Distinguishes timing checks, which can fail on a stalled machine, from all other checks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class TimingFailure(AssertionError):
    """A timing check has failed. A test that is marked `timing` is then retried once."""


@contextmanager
def timing_check(*error_types: type[Exception]) -> Iterator[None]:
    """Mark the assertions in this block as timing checks: a stall can fail them, and none is about safety.

    Args:
        error_types: errors that a stall causes here too, such as `LockLost` at the end of a short lease.
    """
    __tracebackhide__ = True
    try:
        yield
    except (AssertionError, *error_types) as error:
        raise TimingFailure(str(error) or type(error).__name__) from error
