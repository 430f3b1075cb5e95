"""Tells a check of time, which a stalled machine can fail, from every other check."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class Late(AssertionError):
    """A check of time has failed. In a test that is marked `timing`, this earns a second attempt."""


@contextmanager
def check_of_time(*also: type[Exception]) -> Iterator[None]:
    """Say that a stall can fail the assertions in this block, and that none of them is about safety.

    Args:
        also: errors that a stall causes here too, such as `LockLost` at the end of a short lease.
    """
    __tracebackhide__ = True
    try:
        yield
    except (AssertionError, *also) as error:
        raise Late(str(error) or type(error).__name__) from error
