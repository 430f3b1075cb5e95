"""Recognises the database errors that leave the outcome of a COMMIT unknown."""

from __future__ import annotations

from typing import Final

__all__ = ["is_outcome_unknown"]

# "Statement completion unknown", and the class of connection exceptions, which includes "transaction
# resolution unknown". Distributed databases and proxies report them on a connection that still works.
_UNKNOWN_OUTCOME_SQLSTATES: Final = "40003", "08"


def is_outcome_unknown(driver_error: BaseException | None) -> bool:
    """Return whether the SQLSTATE of a driver's error says that the database may have committed."""
    # psycopg2 calls it `pgcode`, and pg8000 passes the fields of the server's message as a dictionary.
    codes = [getattr(driver_error, name, None) for name in ("sqlstate", "pgcode")]
    codes += [fields.get("C") for fields in getattr(driver_error, "args", ()) if isinstance(fields, dict)]
    return any(isinstance(code, str) and code.startswith(_UNKNOWN_OUTCOME_SQLSTATES) for code in codes)
