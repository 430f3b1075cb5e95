"""Tells from the text of an SQL statement whether it may write."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["may_write"]

# Any other statement counts as a write. A wrong "write" only withholds a result; a wrong "read" replays one.
_READ: Final = re.compile(
    r"""
    (?: [\s(] | /\*.*?\*/ | --[^\n]* )*+   # white space, parentheses and comments
    (?: SELECT | VALUES | SHOW | EXPLAIN | DESCRIBE | SET | BEGIN | SAVEPOINT | RELEASE | ROLLBACK
      | PRAGMA (?! .* = )
      | WITH (?! .* \b (?:INSERT|UPDATE|DELETE|MERGE) \b )
    ) \b
    (?: [^;]++ | ;\s*' )*+ [\s;]*+         # no second statement; none starts with a quote
    """,
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)


def may_write(statement: object) -> bool:
    """Return False only for a single statement that reads, or that controls the transaction."""
    return not (isinstance(statement, str) and _READ.fullmatch(statement))
