"""Logging in to PostgreSQL."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import psycopg

from redbolt._sessions.backend import Unavailable
from redbolt._sql.dialect import (
    Borrow,
    Settings,
)
from redbolt.errors import SetupError

__all__ = ["DRIVERS", "log_in", "read_settings", "read_url"]

DRIVERS: Final = ("psycopg", "psycopg2")  # those of SQLAlchemy whose connections `Connection` can start from
_KEYWORDS: Final = frozenset(option.keyword.decode() for option in psycopg.pq.Conninfo.get_defaults())
# A failure to connect has no code.
_REFUSED: Final = (
    "password|authentication failed|does not exist|pg_hba|permission denied for|not permitted|no such "
    "(database|user)|certificate|not support SSL|invalid .* value|unsupported startup"
)


def read_url(url: str) -> Settings:
    """The settings in a URL."""
    try:
        return psycopg.conninfo.conninfo_to_dict(f"postgresql://{url.partition('://')[2]}")
    except psycopg.ProgrammingError as error:  # its message may have the password
        option = re.search(r'query parameter: "(\w+)"', str(error))
        problem = f"libpq has no option {option[1]!r}" if option else "encode special characters, as in %25"
        raise ValueError(f"the URL of PostgreSQL cannot be read: {problem}") from None


def read_settings(given: Mapping[str, Any]) -> Settings:
    """Those of a driver's arguments that are for libpq."""
    return {name: value for name, value in given.items() if name in _KEYWORDS}


def log_in(settings: Mapping[str, Any], borrow: Borrow | None) -> psycopg.Connection:
    """Open a connection. Blocks, and raises `SetupError` or `Unavailable`."""
    try:
        opened = _connect(settings, borrow)
        opened.commit()  # what the hooks of an engine have set
    except Exception as error:
        refusal = re.search(f".*({_REFUSED}).*", str(error))  # it has a line for each address
        raise SetupError(refusal[0]) if refusal else Unavailable(str(error).partition("\n")[0]) from error
    return opened


def _connect(settings: Mapping[str, Any], borrow: Borrow | None) -> psycopg.Connection:
    if borrow is not None:
        borrowed = borrow()
        if isinstance(borrowed, psycopg.Connection):
            return borrowed

        # A connection of psycopg2 only shows the settings that the hooks of its engine have chosen.
        settings = {**read_settings(borrowed.get_dsn_parameters()), "password": borrowed.info.password}
        borrowed.close()
    return psycopg.connect(**{"connect_timeout": 10, **settings})
