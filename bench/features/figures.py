"""Compares rows with their peer."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import TypedDict

from bench.harness.runner import Plan, Row, interleave, rate, ratios

__all__ = ["PEER", "Figures", "compare"]

PEER = "peer"
"""The name of the row with which the others are compared."""


class Figures(TypedDict):
    """A row's median speed as a multiple of its peer's, and the microseconds per call in each pass."""

    speed: float
    us: list[float]
    peer_us: list[float]


def compare(rows: Sequence[Row], plan: Plan) -> dict[str, Figures]:
    """Run the rows interleaved, and return their figures by name. Raise RuntimeError if a call fails."""
    slices = interleave(rows, plan, step=lambda: None)
    for name, each in slices.items():
        if cause := next((done.cause for done in each if done.failed), None):
            raise RuntimeError(f"{name}: {cause}")

    peer = slices.pop(PEER)
    return {
        name: Figures(
            speed=median(ratios(each, peer, rate)),
            us=[1e6 / done.rate for done in each],
            peer_us=[1e6 / done.rate for done in peer],
        )
        for name, each in slices.items()
    }
