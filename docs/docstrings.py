"""Prepares docstrings for the API reference, whose parser expects one name in each entry of a section."""

from __future__ import annotations

import re
from typing import Any

import griffe

SECTION = re.compile(r"^(?:Args|Attributes|Raises):\n(?: {4}.*\n?)+", re.MULTILINE)
SHARED_ENTRY = re.compile(r"^ {4}((?:\w+,\s+)+\w+):(.*(?:\n {5}.*)*)", re.MULTILINE)


def _split(entry: re.Match[str]) -> str:
    return "\n".join(f"    {name.strip()}:{entry[2]}" for name in entry[1].split(","))


class SplitSharedEntries(griffe.Extension):
    """Turn ``sleep, blocking: text`` into two entries, so that each shows its type and default."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if docstring := obj.docstring:
            docstring.value = SECTION.sub(lambda found: SHARED_ENTRY.sub(_split, found[0]), docstring.value)
