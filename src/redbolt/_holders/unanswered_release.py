"""Decides what the answer to a release means, for every type of lock and every backend.

A request that got no answer may have been executed. If the next one finds no token, either the first one has
removed it, or the lock had been lost. Only further evidence can tell the two apart.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

__all__ = ["IN_DOUBT", "Finding", "Outcome", "judge_release"]

IN_DOUBT: Final = (
    "a request got no answer, and the next one found the token gone: either the first request released the"
    " lock, or it may have been lost earlier"
)
"""The cause of `Outcome.UNCONFIRMED`, for errors."""


class Outcome(Enum):
    """How a release ends: without an error, with `LockLost`, or with `ReleaseUnconfirmed`."""

    RELEASED = auto()
    LOST = auto()
    UNCONFIRMED = auto()


class Finding(NamedTuple):
    """What is known when the servers have answered a release.

    Attributes:
        was_there: this request has found the token.
        is_repeat: an earlier request may have removed the token.
        is_overdue: the lease had ended before this request was sent.
        is_doubt_reported: the earlier request belongs to a call that has ended with an exception, so the
            caller knows that its result is open.
        is_undisputed: the servers show that no other holder has followed, or that no fault has delayed
            the earlier request.
    """

    was_there: bool
    is_repeat: bool = False
    is_overdue: bool = False
    is_doubt_reported: bool = False
    is_undisputed: bool = False


def judge_release(finding: Finding) -> Outcome:
    """Whether a lock counts as released."""
    if finding.was_there:
        return Outcome.RELEASED
    if not finding.is_repeat or finding.is_overdue:
        return Outcome.LOST
    if finding.is_doubt_reported or finding.is_undisputed:
        return Outcome.RELEASED
    return Outcome.UNCONFIRMED
