"""Decides what the reply to a release means, for every type of lock and every backend.

A release request that got no reply may still have been executed. If the retry finds no token, either the
first request removed the token, or the lock had already been lost. Only further evidence can tell which.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

__all__ = ["UNCONFIRMED_REASON", "Outcome", "ReleaseEvidence", "classify_release"]

UNCONFIRMED_REASON: Final = (
    "a request got no answer, and the next one found the token gone: either the first request released the"
    " lock, or it may have been lost earlier"
)
"""The explanation that error messages give for `Outcome.UNCONFIRMED`."""


class Outcome(Enum):
    """The outcome of a release: no error, `LockLost`, or `ReleaseUnconfirmed`."""

    RELEASED = auto()
    LOST = auto()
    UNCONFIRMED = auto()


class ReleaseEvidence(NamedTuple):
    """The facts that decide the outcome of a release, once the servers have answered it.

    Attributes:
        found_token: this request has found the token.
        is_retry: an earlier request may have removed the token.
        had_expired: the lease had ended before this request was sent.
        was_reported_unknown: the earlier request belongs to a call that has ended with an exception, so the
            caller knows that its result is unknown.
        is_loss_ruled_out: the servers show that nobody else has acquired the lock since, or that no failure
            has delayed the earlier request.
    """

    found_token: bool
    is_retry: bool = False
    had_expired: bool = False
    was_reported_unknown: bool = False
    is_loss_ruled_out: bool = False


def classify_release(evidence: ReleaseEvidence) -> Outcome:
    """Decide whether a lock was released, was lost, or is in doubt."""
    if evidence.found_token:
        return Outcome.RELEASED
    if not evidence.is_retry or evidence.had_expired:
        return Outcome.LOST
    if evidence.was_reported_unknown or evidence.is_loss_ruled_out:
        return Outcome.RELEASED
    return Outcome.UNCONFIRMED
