"""Checks of a renewed lease that is so short that a stall of the machine can end it."""

from __future__ import annotations

from typing import Any

from tests.support.timing_checks import timing_check


def check_held(lease: Any) -> None:
    """Check that a lease is held. An expired lease is a timing failure, but a deleted key is not."""
    held = lease.held
    assert "gone" not in lease._lost_reason, lease._lost_reason
    with timing_check():
        assert held, lease._lost_reason
