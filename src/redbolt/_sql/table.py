"""The table of the locks in one database."""

from __future__ import annotations

from redbolt._sql.address import Address
from redbolt._sql.dialect import Connection
from redbolt.errors import SetupError

__all__ = ["Table"]


class Table:
    """What a process knows about ``redbolt_locks`` at one address."""

    def __init__(self, address: Address) -> None:
        self.statements = address.dialect.STATEMENTS

    def create(self, connection: Connection, until_ns: int) -> None:
        """Create the table, which a statement has found missing."""
        try:
            connection.run(self.statements.create, {}, until_ns)
        except SetupError as error:
            raise SetupError(f"the table redbolt_locks is missing, and cannot be created: {error}") from error
