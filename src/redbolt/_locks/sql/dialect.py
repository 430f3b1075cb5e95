"""The interface of an SQL dialect, and the statements that all dialects share.

Each statement autocommits and leaves no session state, so it works behind any connection pooler. No statement
waits for a user's transaction. Times are microseconds since 1970, by the server's clock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from redbolt._locks.sessions.backend import Unavailable

__all__ = [
    "ACQUIRE_ASSIGNMENTS",
    "COLUMNS",
    "INSERT_VALUES",
    "IS_FREE",
    "TABLE",
    "Conflict",
    "Connection",
    "Dialect",
    "MissingTable",
    "Statements",
]

type Values = Mapping[str, bytes | int | None]
type Rows = list[tuple[Any, ...]]
"""Result rows. Each value is bytes or an int, depending on the statement."""
type Settings = dict[str, Any]
"""The user's arguments for a driver."""
type Connector = Callable[[], Any]
"""A function that opens a psycopg or PyMySQL connection with the application's credentials."""

TABLE: Final = "redbolt_locks"
COLUMNS: Final = "redbolt_locks (id, name, token, fence, expires, record, heir, heir_since, heir_until)"
INSERT_VALUES: Final = "%(id)s, %(name)s, %(token)s, {fence}, {{now}} + %(length)s, '', '', 0, 0"
IS_FREE: Final = "expires <= {now} AND (heir_until <= {now} OR heir = %(heir)s)"
ACQUIRE_ASSIGNMENTS: Final = (
    "token = %(token)s, fence = {fence}, expires = {{now}} + %(length)s, heir_until = 0"
)
# Matches rows that have been free for a day and hold no job record.
_IS_STALE: Final = "expires < {now} - 86400000000 AND record = ''"


class Conflict(Unavailable):
    """The statement conflicted with another transaction and changed nothing. It can be retried."""


class MissingTable(Exception):
    """The table does not exist yet."""


class Connection(Protocol):
    """A driver connection. Its methods raise `Conflict`, `MissingTable`, `Unavailable` or `SetupError`."""

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        """Execute a statement and return its rows.

        A write returns a row with the fencing token if it changed a row.
        """

    def close(self) -> None: ...


class Dialect(Protocol):
    """The interface of a dialect module, which supports one kind of database."""

    PRODUCT: str
    STATEMENTS: Statements
    Connection: Callable[[Settings, Connector | None], Connection]


class Statements(NamedTuple):
    """The SQL of one kind of database, with parameters of the form ``%(name)s``.

    Attributes:
        create: creates the table. If another process does so concurrently, it succeeds or raises `Conflict`.
        acquire: the acquire statements, tried in order until one returns a fencing token.
        resume: writes a new lease into a row that ``verify`` has locked, if the row still has the given
            fencing token; empty if unsupported.
        verify: runs on the user's connection, after the row id and fencing token are formatted into it. It
            returns the transaction id, or 0.
        read_catalog: returns (kind, name, number) rows. The kind is "default" for the schema in which the
            session finds the table, "table" for another schema that has the table, or "setting" for a server
            setting. The setting named "session" is the server's session id.
        quote: quotes a schema name for use in SQL.
        delete, renew_all: templates into which lists of placeholders are formatted.
    """

    create: str
    acquire: tuple[str, ...]
    resume: str
    verify: str
    read_catalog: str
    quote: Callable[[str], str]
    delete: str
    renew: str
    renew_all: str
    release: str
    register_waiter: str
    unregister_waiter: str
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
        acquire: tuple[str, ...],
        resume: str,
        renew_all: str,
        delete: str,
        quote: Callable[[str], str],
        renew_condition: str = "",
        **dialect_statements: str,
    ) -> Statements:
        """Combine a dialect's own statements with the common ones.

        ``update(changes, condition)`` builds an UPDATE of the row with ``%(id)s``. ``renew_condition`` is
        appended to the WHERE clause of a renewal.
        """
        token_matches = "token = %(token)s"
        common = {
            "resume": resume,
            "renew_all": renew_all,
            "delete": f"{delete} WHERE id IN ({{ids}}) AND {_IS_STALE}",
            "renew": update("expires = {now} + %(length)s", token_matches + renew_condition),
            "release": update(
                "token = '', expires = {now}, record = COALESCE(%(record)s, record)", token_matches
            ),
            "register_waiter": update(
                "heir = %(heir)s, heir_since = {now} - %(waited)s, heir_until = {now} + %(length)s",
                "(heir_until <= {now} OR heir = %(heir)s OR heir_since > {now} - %(waited)s)",
            ),
            "unregister_waiter": update("heir_until = 0", "heir = %(heir)s"),
            "clear_record": update("record = ''", "record <> ''"),
            "state": "SELECT token, fence, expires - {now}, record, heir, {now} - heir_since,"
            " heir_until - {now}, {now} FROM redbolt_locks WHERE id = %(id)s",
            "names": "SELECT name FROM redbolt_locks WHERE expires > {now} ORDER BY name",
            "stale": "SELECT id FROM (SELECT id, expires, record FROM redbolt_locks WHERE id > %(id)s"
            f" ORDER BY id LIMIT 500) AS following WHERE {_IS_STALE}",
        }

        texts = {name: text.replace("{now}", now) for name, text in common.items()}
        return cls(
            acquire=tuple(text.replace("{now}", now) for text in acquire),
            quote=quote,
            **texts,
            **dialect_statements,
        )

    def in_schema(self, schema: str) -> Statements:
        """Return these statements with the table name qualified by a schema."""
        table = f"{self.quote(schema)}.{TABLE}"
        with_parameters = table.replace("%", "%%")

        texts = {name: text for name, text in self._asdict().items() if isinstance(text, str)}
        qualified: dict[str, Any] = {
            name: text.replace(TABLE, with_parameters) for name, text in texts.items()
        }
        qualified["acquire"] = tuple(text.replace(TABLE, with_parameters) for text in self.acquire)
        qualified["delete"] = self.delete.replace(TABLE, _escape_braces(with_parameters))
        qualified["renew_all"] = self.renew_all.replace(TABLE, _escape_braces(with_parameters))
        qualified["verify"] = self.verify.replace(TABLE, _escape_braces(table))
        qualified["read_catalog"] = self.read_catalog
        return self._replace(**qualified)


def _escape_braces(text: str) -> str:
    return text.replace("{", "{{").replace("}", "}}")
