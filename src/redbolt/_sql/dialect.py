"""What a kind of database provides, and the statements that all kinds have in common.

Each statement commits by itself and leaves nothing in its session, so any pooler may be in between. None
waits for a user's transaction. Times are microseconds since 1970, by the server's clock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from redbolt._sessions.backend import Unavailable

__all__ = [
    "ADD",
    "COLUMNS",
    "FREE",
    "TABLE",
    "TAKE",
    "Conflict",
    "Connection",
    "Dialect",
    "NoTable",
    "Statements",
]

Values: TypeAlias = Mapping[str, bytes | int | None]
Rows: TypeAlias = list[tuple[Any, ...]]
"""Each column has bytes or an int, as its statement determines."""
Settings: TypeAlias = dict[str, Any]
"""The user's arguments for a driver."""
Borrow: TypeAlias = Callable[[], Any]
"""Returns a new connection of psycopg or PyMySQL that is logged in as the application is."""

TABLE: Final = "redbolt_locks"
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
    STATEMENTS: Statements
    Connection: Callable[[Settings, Borrow | None], Connection]


class Statements(NamedTuple):
    """The SQL of one kind of database, with parameters of the form ``%(name)s``.

    Attributes:
        create: creates the table, and succeeds or is a `Conflict` if another process does so meanwhile.
        take: tried in order, until one returns a fence.
        resume: writes a lease into a pinned row that has a given fence; empty if the database cannot.
        verify: for a user's connection, with a hash and a number to be formatted into it. It returns the
            number of the transaction, or 0.
        survey: rows of a kind, a name and a number: "default" for the schema in which the session finds the
            table, "table" for another schema that has one, "setting" for a setting of the server, or
            under the name "session" for the server's number of the session.
        quote: writes the name of a schema in SQL.
        delete, renew_all: with lists of parameters to be formatted into them.
    """

    create: str
    take: tuple[str, ...]
    resume: str
    verify: str
    survey: str
    quote: Callable[[str], str]
    delete: str
    renew: str
    renew_all: str
    release: str
    sign_in: str
    sign_out: str
    clear_record: str
    state: str
    names: str
    stale: str

    @classmethod
    def of(
        cls,
        now: str,
        update: Callable[[str, str], str],
        *,
        take: tuple[str, ...],
        resume: str,
        renew_all: str,
        delete: str,
        quote: Callable[[str], str],
        may_renew: str = "",
        **own: str,
    ) -> Statements:
        """Add the common statements. ``update(changes, condition)`` changes the row with ``%(id)s``,
        and ``may_renew`` continues the condition of a renewal.
        """
        mine = "token = %(token)s"
        common = {
            "resume": resume,
            "renew_all": renew_all,
            "delete": f"{delete} WHERE id IN ({{ids}}) AND {_STALE}",
            "renew": update("expires = {now} + %(length)s", mine + may_renew),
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
        return cls(take=tuple(text.replace("{now}", now) for text in take), quote=quote, **texts, **own)

    def in_schema(self, schema: str) -> Statements:
        """The same statements for the table in a schema."""
        table = f"{self.quote(schema)}.{TABLE}"
        with_parameters = table.replace("%", "%%")

        texts = {name: text for name, text in self._asdict().items() if isinstance(text, str)}
        moved: dict[str, Any] = {name: text.replace(TABLE, with_parameters) for name, text in texts.items()}
        moved["take"] = tuple(text.replace(TABLE, with_parameters) for text in self.take)
        moved["delete"] = self.delete.replace(TABLE, _for_format(with_parameters))
        moved["renew_all"] = self.renew_all.replace(TABLE, _for_format(with_parameters))
        moved["verify"] = self.verify.replace(TABLE, _for_format(table))
        moved["survey"] = self.survey
        return self._replace(**moved)


def _for_format(text: str) -> str:
    return text.replace("{", "{{").replace("}", "}}")
