"""Computes each row's share: its instruction count divided by the count of its reference row (peer).

The accepted shares, against which regressions are checked, are stored in accepted.json.
"""

from __future__ import annotations

import json
import platform
import sysconfig
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from bench.instructions.rows import ROWS, Row

ACCEPTED_FILE = Path(__file__).with_name("accepted.json")
MARGIN = 0.10
CONTENDED_MARGIN = 0.25
"""The fraction by which a share may exceed its accepted value."""
NOISE = 0.03
CONTENDED_NOISE = 0.10
"""Smaller improvements are not recorded; otherwise the luckiest run would become the baseline."""


@dataclass(frozen=True)
class Count:
    """A row's instructions per call, and their ratio (``share``) to its reference row, if it has one."""

    row: Row
    instructions: int
    share: float | None

    def is_regression(self, accepted: Mapping[str, float]) -> bool:
        """Return whether ``share`` exceeds its accepted value plus the margin, or has no accepted value."""
        if self.share is None:
            return False
        if self.row.name not in accepted:
            return True

        margin = CONTENDED_MARGIN if self.row.contended else MARGIN
        return self.share > accepted[self.row.name] * (1 + margin)

    def is_improvement(self, accepted: Mapping[str, float]) -> bool:
        """Return whether ``share`` is below its accepted value by more than the measurement noise."""
        if self.share is None or self.row.name not in accepted:
            return False

        noise = CONTENDED_NOISE if self.row.contended else NOISE
        return self.share < accepted[self.row.name] * (1 - noise)


def compute(instructions: Mapping[str, int]) -> dict[str, Count]:
    """Return a `Count` for each row. ``instructions`` must also include each row's reference row."""
    counts = {}
    for name, count in instructions.items():
        row = ROWS[name]
        share = round(count / instructions[row.peer_name], 4) if row.peer_name else None
        counts[name] = Count(row, count, share)
    return counts


def with_improvements(accepted: Mapping[str, float], counts: Iterable[Count]) -> dict[str, float]:
    """Return the accepted shares, updated with clear improvements and new rows."""
    better = [count for count in counts if count.is_improvement(accepted) or count.row.name not in accepted]
    return {**accepted, **{count.row.name: count.share for count in better if count.share is not None}}


def with_regressions(accepted: Mapping[str, float], counts: Iterable[Count]) -> dict[str, float]:
    """Return the accepted shares, updated wherever the measured share is higher."""
    shares = {count.row.name: count.share for count in counts if count.share is not None}
    return {**accepted, **{name: max(share, accepted.get(name, 0)) for name, share in shares.items()}}


def interpreter() -> str:
    """Return the name of this Python build. Shares are comparable only between runs on the same build."""
    name = f"{platform.python_implementation()} {platform.python_version()} on {platform.machine()}"
    is_optimised = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    return f"{name} (PGO)" if is_optimised else name


def _shares_by_interpreter() -> dict[str, dict[str, float]]:
    return json.loads(ACCEPTED_FILE.read_text()) if ACCEPTED_FILE.exists() else {}


def reference_interpreter() -> str:
    """Return the interpreter to compare with: the current one if it has accepted shares, otherwise CI's."""
    recorded = _shares_by_interpreter()
    return interpreter() if interpreter() in recorded else next(iter(recorded))


def read(name: str | None = None) -> dict[str, float]:
    """Return the accepted shares of an interpreter; by default, those of the `reference_interpreter`."""
    return _shares_by_interpreter().get(name or reference_interpreter(), {})


def write(accepted: Mapping[str, float]) -> None:
    """Write this interpreter's shares in the order of the table, without rows that no longer exist."""
    ordered = {name: accepted[name] for name in ROWS if name in accepted}
    ACCEPTED_FILE.write_text(json.dumps(_shares_by_interpreter() | {interpreter(): ordered}, indent=2) + "\n")
