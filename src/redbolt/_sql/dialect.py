"""What a kind of database provides, and the statements that all kinds have in common.

Each statement commits by itself and leaves nothing in its session, so any pooler may be in between. None
waits for a user's transaction. Times are microseconds since 1970, by the server's clock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from redbolt._sessions.backend import Unavailable

__all__ = ["ADD", "COLUMNS", "FREE", "TAKE", "Conflict", "Connection", "Dialect", "NoTable", "Statements"]

Values: TypeAlias = Mapping[str, bytes | int | None]
Rows: TypeAlias = list[tuple[Any, ...]]
"""Each column has bytes or an int, as its statement determines."""
Settings: TypeAlias = dict[str, Any]
"""The user's arguments for a driver."""
Borrow: TypeAlias = Callable[[], Any]
"""Returns a new connection of the user's SQLAlchemy engine, whose driver is one of `Dialect.DRIVERS`."""

COLUMNS: Final = "redbolt_locks (id, name, token, fence, expires, record, heir, heir_since, heir_until)"
ADD: Final = "%(id)s, %(name)s, %(token)s, {fence}, {{now}} + %(length)s, '', '', 0, 0"
FREE: Final = "expires <= {now} AND (heir_until <= {now} OR heir = %(heir)s)"
TAKE: Final = "token = %(token)s, fence = {fence}, expires = {{now}} + %(length)s, heir_until = 0"
_STALE: Final = "expires < {now} - 86400000000 AND record = ''"  # free for a day, and not a job's


class Conflict(Unavailable):
    """The statement has changed nothing because of another transaction, and can be repeated."""


class NoTable(Exception):
    """The table does not exist yet."""


class Connection(Protocol):
    """A connection of a driver. It raises the errors above, or `SetupError`."""

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        """The rows that a statement has read; of a change, one with the fence if a row was changed."""

    def close(self) -> None: ...


class Dialect(Protocol):
    """The module for one kind of database."""

    PRODUCT: str
    DRIVERS: tuple[str, ...]
    """The drivers of SQLAlchemy whose connections can be borrowed."""
    STATEMENTS: Statements
    Connection: Callable[[Settings, Borrow | None], Connection]

    def read_url(self, url: str) -> Settings: ...

    def read_settings(self, given: Mapping[str, Any]) -> Settings: ...


class Statements(NamedTuple):
    """The SQL of one kind of database, with parameters of the form ``%(name)s``.

    Attributes:
        create: creates the table, and succeeds or is a `Conflict` if another process does so meanwhile.
        take: tried in order, until one returns a fence.
        verify: for a user's connection, with a hash and a number to be formatted into it.
        delete: with a list of parameters to be formatted into it.
    """

    create: str
    take: tuple[str, ...]
    verify: str
    delete: str
    renew: str
    release: str
    sign_in: str
    sign_out: str
    clear_record: str
    state: str
    names: str
    stale: str

    @classmethod
    def of(
        cls, now: str, update: Callable[[str, str], str], *, take: tuple[str, ...], delete: str, **own: str
    ) -> Statements:
        """Add the common statements. ``update(changes, condition)`` changes the row with ``%(id)s``."""
        mine = "token = %(token)s"
        common = {
            "delete": f"{delete} WHERE id IN ({{ids}}) AND {_STALE}",
            "renew": update("expires = {now} + %(length)s", mine),
            "release": update("token = '', expires = {now}, record = COALESCE(%(record)s, record)", mine),
            "sign_in": update(
                "heir = %(heir)s, heir_since = {now} - %(waited)s, heir_until = {now} + %(length)s",
                "(heir_until <= {now} OR heir = %(heir)s OR heir_since > {now} - %(waited)s)",
            ),
            "sign_out": update("heir_until = 0", "heir = %(heir)s"),
            "clear_record": update("record = ''", "record <> ''"),
            "state": "SELECT token, fence, expires - {now}, record, heir, {now} - heir_since,"
            " heir_until - {now}, {now} FROM redbolt_locks WHERE id = %(id)s",
            "names": "SELECT name FROM redbolt_locks WHERE expires > {now} ORDER BY name",
            "stale": "SELECT id FROM (SELECT id, expires, record FROM redbolt_locks WHERE id > %(id)s"
            f" ORDER BY id LIMIT 500) AS following WHERE {_STALE}",
        }

        texts = {name: text.replace("{now}", now) for name, text in common.items()}
        return cls(take=tuple(text.replace("{now}", now) for text in take), **texts, **own)
