"""Checks of a renewed lease that is so short that a stall of the machine can end it."""

from __future__ import annotations

from typing import Any

from tests.support.time_checks import check_of_time


def check_held(lease: Any) -> None:
    """Check that a lease is held. A lease that ran out is a matter of time; a deleted key is not."""
    held = lease.held
    assert "gone" not in lease.lost_reason, lease.lost_reason
    with check_of_time():
        assert held, lease.lost_reason
