"""The records that stand in for a result: until a database transaction commits, after its rollback, and after
an interrupted run.

All have the kind ``error``, so a release that does not know them raises `ResultUnavailable`.
"""

from __future__ import annotations

import re
import time
from typing import Final, Literal

from redbolt._services.idempotent.records import without_result

__all__ = [
    "WITHOUT_RESULT",
    "RecordState",
    "interrupted_record",
    "is_of_interrupted_run",
    "placeholder_for",
    "rolled_back_record_for",
    "state_of",
    "withheld_since_ns",
]

type RecordState = Literal["stored", "withheld", "unknown"]

WITHOUT_RESULT: Final = b"error:"
"""How each record begins that has no result, including a placeholder."""

_WITHHELD_REASON: Final = "is withheld, because its database transaction has not committed (since {} ns)"
_ROLLED_BACK_REASON: Final = "is void, because its database transaction was rolled back"
_INTERRUPTED_REASON: Final = "is unknown, because the function ended with "
_PLACEHOLDER: Final = re.compile(rb"error:[^:]*:is withheld, .*\(since (\d+) ns\)")


def state_of(record: bytes) -> RecordState:
    """Classify a record, without decoding its result. The record's first 256 bytes are enough.

    Returns:
        "stored" if it holds a result, "withheld" if it waits for a commit, and otherwise "unknown".
    """
    if record.startswith((b"text:", b"typed:", b"bytes:")):
        return "stored"
    return "unknown" if withheld_since_ns(record) is None else "withheld"


def withheld_since_ns(record: bytes) -> int | None:
    """Return the Unix time at which a placeholder was made, or None for any other record."""
    match = _PLACEHOLDER.fullmatch(record)
    return int(match[1]) if match else None


def placeholder_for(record: bytes) -> bytes:
    """Return a placeholder for a record. Its time also tells it apart from the placeholder of a later run."""
    return without_result(_fingerprint_of(record), _WITHHELD_REASON.format(time.time_ns()))


def rolled_back_record_for(record: bytes) -> bytes:
    """Return what is stored instead of a record after a rollback."""
    return without_result(_fingerprint_of(record), _ROLLED_BACK_REASON)


def interrupted_record(fingerprint: bytes, error: BaseException) -> bytes:
    """Return the record of a run that a cancellation or an exit has ended."""
    return without_result(fingerprint, _INTERRUPTED_REASON + type(error).__name__)


def is_of_interrupted_run(record: bytes) -> bool:
    """Return whether a record comes from `interrupted_record`."""
    return record.startswith(WITHOUT_RESULT) and record.split(b":", 2)[2].startswith(
        _INTERRUPTED_REASON.encode()
    )


def _fingerprint_of(record: bytes) -> bytes:
    return record.split(b":", 2)[1]
