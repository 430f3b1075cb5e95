"""The lock table of one database, and warnings about conditions that could give a lock two holders.

``id`` is the SHA-256 of the lock's name, so names that differ in case or accents are different locks.
Occasionally, an acquire tells the renewal thread to delete rows that have been free for a day. The rows of
``once`` jobs are kept.

Each new connection runs one query on the catalog, to check the table and the server's settings.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from redbolt._locks.sql.address import Address
from redbolt._locks.sql.dialect import TABLE, Connection
from redbolt.errors import SetupError

__all__ = ["Table"]

_log = logging.getLogger("redbolt")
_SNAPSHOT_ISOLATION: Final = "innodb_snapshot_isolation"
_MAX_LISTED_SCHEMAS: Final = 5
_NON_DURABLE_SETTINGS: Final = {
    ("innodb_flush_log_at_trx_commit", 0): (logging.WARNING, "database"),
    ("innodb_flush_log_at_trx_commit", 2): (logging.INFO, "machine"),
    ("fsync", 0): (logging.INFO, "machine"),
}
"""Non-durable settings that no statement can override.

Each maps to a log level, and to the component whose crash can lose commits.
"""


class _CatalogInfo(NamedTuple):
    """The result of `Statements.read_catalog`.

    Attributes:
        tables: the lock table's id in each schema that has the table.
        default: the schema that the unqualified table name resolves to; None if it does not resolve.
        settings: the server settings that affect locks.
    """

    tables: dict[str, int]
    default: str | None
    settings: dict[str, int]


@dataclass
class _TableHistory:
    """What this process has observed at one address. It is kept across reconnects.

    Attributes:
        tables: the last known id of the table in use, by schema.
        reported: the messages that were logged.
    """

    tables: dict[str, int] = field(default_factory=dict)
    reported: set[str] = field(default_factory=set)


@lru_cache(256)
def _history_of(table: str, settings_hash: int) -> _TableHistory:
    return _TableHistory()


class Table:
    """What a process knows about ``redbolt_locks`` at one address."""

    def __init__(self, address: Address) -> None:
        self._display_name = address.display_name
        self._schema = address.schema
        self._history = _history_of(address.table, hash(address.key))
        self._has_snapshot_isolation = False

        self.statements = address.dialect.STATEMENTS
        if address.schema is not None:
            self.statements = self.statements.in_schema(address.schema)

    def verify_statement(self, row_id: bytes, fence: int) -> str:
        """Return the statement with which ``verify()`` checks and locks a row in the user's transaction."""
        statement = self.statements.verify.format(id=row_id.hex(), fence=fence)
        # Snapshot isolation would reject a row that was renewed, or whose next waiter has changed.
        if self._has_snapshot_isolation:
            return f"SET STATEMENT {_SNAPSHOT_ISOLATION} = OFF FOR {statement}"
        return statement

    def inspect(self, connection: Connection, until_ns: int) -> int | None:
        """Inspect the database through a new connection, and log anything that makes locks unsafe.

        Returns:
            The id of the session that answered; None if this user is not permitted to read the catalog.
        """
        catalog = self._read_catalog(connection, until_ns)
        self._has_snapshot_isolation |= _SNAPSHOT_ISOLATION in catalog.settings
        self._check_durability(catalog)
        self._check_tables(catalog)
        return catalog.settings.get("session")

    def create(self, connection: Connection, until_ns: int) -> None:
        """Create the table, which a statement has found missing."""
        was_in_use = bool(self._history.tables)
        try:
            connection.run(self.statements.create, {}, until_ns)
        except SetupError as error:
            state = "has vanished" if was_in_use else "is missing"
            schema_text = "" if self._schema is None else f" in the schema {self._schema!r}"
            raise SetupError(
                f"the table {TABLE}{schema_text} {state}, and cannot be created: {error}"
            ) from error

        self._history.tables.clear()
        if was_in_use:
            self._report_recreated_table()

        catalog = self._read_catalog(connection, until_ns)
        self._check_tables(catalog)
        if self._schema is not None and catalog.default not in (None, self._schema):
            self._report_other_schemas(self._schema, [str(catalog.default)])

    def _read_catalog(self, connection: Connection, until_ns: int) -> _CatalogInfo:
        """Read the catalog. A permission error is ignored, since locks work without the catalog."""
        try:
            rows = connection.run(
                self.statements.read_catalog, {"schema": (self._schema or "").encode()}, until_ns
            )
        except SetupError as error:
            _log.debug("the catalog of %s cannot be read: %s", self._display_name, error)
            rows = []

        found: dict[bytes, dict[str, int]] = {b"table": {}, b"default": {}, b"setting": {}}
        for kind, name, number in rows:
            found[kind][name.decode(errors="replace")] = int(number)
        default = next(iter(found[b"default"]), None)
        return _CatalogInfo(found[b"table"] | found[b"default"], default, found[b"setting"])

    def _check_durability(self, catalog: _CatalogInfo) -> None:
        if catalog.settings.get("binlog_format"):
            self._report_once(
                logging.WARNING,
                f"{self._display_name} runs with binlog_format = STATEMENT: a replica's leases can differ"
                " from the primary's, so a lock can have two holders after a switchover."
                " Set it to ROW or MIXED",
            )
        for (name, value), (level, component) in _NON_DURABLE_SETTINGS.items():
            if catalog.settings.get(name) == value:
                self._report_once(
                    level,
                    f"{self._display_name} runs with {name} = {value}: a crash of the {component} can lose"
                    " the latest leases, and then a lock has two holders. Set it to 1",
                )

    def _check_tables(self, catalog: _CatalogInfo) -> None:
        """Warn if another process has recreated the table, or if other schemas also have a lock table."""
        schema = self._schema or catalog.default
        if schema is None or schema not in catalog.tables:
            return

        number = catalog.tables[schema]
        if self._history.tables.get(schema, number) != number:
            self._report_recreated_table()
        self._history.tables[schema] = number

        if self._schema is None and (others := sorted(catalog.tables.keys() - {schema})):
            self._report_other_schemas(schema, others)

    def _report_recreated_table(self) -> None:
        _log.warning(
            "the table %s has vanished from %s, and was created again. A lock that was held can have a second"
            " holder, and the records of when jobs last ran are lost. Make sure that migrations, such as"
            " those that Alembic generates, do not drop the table",
            TABLE,
            self._display_name,
        )

    def _report_other_schemas(self, own: str, others: list[str]) -> None:
        listed = ", ".join(map(repr, others[:_MAX_LISTED_SCHEMAS])) + (
            ", ..." if others[_MAX_LISTED_SCHEMAS:] else ""
        )
        self._report_once(
            logging.WARNING,
            f"{self._display_name} has the table {TABLE} in more than one schema: this process uses the one"
            f" in {own!r}, and its locks do not exclude those in {listed}."
            " Give all processes the same schema=",
        )

    def _report_once(self, level: int, message: str) -> None:
        if message not in self._history.reported:
            self._history.reported.add(message)
            _log.log(level, "%s", message)
