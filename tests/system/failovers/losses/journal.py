"""The files in which the workers write down what they were told. No failover can change them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

TAG = "{shop}"  # puts all keys on one primary of a cluster
STOCK, ARTICLE, UNITS = f"stock:{TAG}:", "chair", 1_000_000
FENCED = f"lock:{TAG}:fenced"
LONG_LEASE = 600  # seconds; it outlasts the run
EXTENDED_LEASE = 6 * LONG_LEASE

UNCONTENDED = ("sale", "lock", "extension", "fence", "transaction", "once", "idempotent")
CONTENDED = ("update", "fenced lock", "hot lock", "renewed lease")


class Entry(NamedTuple):
    """One call that has succeeded.

    Attributes:
        kind: one of `UNCONTENDED` or `CONTENDED`.
        name: its unique name, which is also that of its order, lock or job.
        began, ended: by ``time.monotonic_ns()``.
        result: what the caller was told; see `worker.py`.
    """

    kind: str
    worker: str
    name: str
    began: int
    ended: int
    result: Any


class Journal:
    """Reads the entries of all workers, also while they write."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._path = path
        self._offset = 0
        self._entries: list[Entry] = []

    def read(self) -> list[Entry]:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(lines + newline)
        self._entries += [Entry(*json.loads(line)) for line in lines.splitlines()]
        return self._entries
