"""The base class of the SQL locks, which handles their arguments."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Unpack

from redbolt._base.arguments import Seconds, lease_ms
from redbolt._base.clock import now_ns
from redbolt._base.connected import Connected, check_ignored_defaults, one_server, prefix_for, schema_for
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.open_transaction import warn_if_in_transaction
from redbolt._locks.keywords import SessionKeywords
from redbolt._locks.sessions.backend import PendingAcquire, SessionGrant
from redbolt._locks.sessions.base import SessionBase
from redbolt._locks.sessions.jobs import OnceLock
from redbolt._locks.sessions.lock_algorithms import SessionLock
from redbolt._locks.sessions.workers import BlockingSteps
from redbolt._locks.sql.address import occupies_pooled_connection, read_address
from redbolt._locks.sql.database import database_at
from redbolt._locks.sql.pinned_rows import pins_by_owner
from redbolt._locks.sql.row import Row, RowGrant
from redbolt._locks.sql.schemas import check_schema
from redbolt._redis.clients.client_types import DatabaseClient

__all__ = ["SqlBase"]

_DEFAULT_LEASE: Final = 30.0  # the default lease duration, in seconds


class SqlBase(SessionLock):
    """A lock on PostgreSQL or MySQL.

    Its fencing token is the server's time in microseconds, or the previous token + 1 if that is higher.
    """

    _extra_options_text = "schema, "
    _can_verify = True
    _lifetime_hint = (
        "a lock on a database is renewed until its release, so it has no {what}: use max_hold to limit"
        " how long it is held"
    )

    @lists_options(SessionBase)
    @constructor_of("Lock")
    def __init__(
        self,
        database: str | DatabaseClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        *,
        schema: str | None = None,
        **options: Unpack[SessionKeywords],
    ) -> None:
        if isinstance(database, Connected):
            check_ignored_defaults(database, type(self), {**options, "timeout": timeout})
        self._address = read_address(one_server(database), schema_for(database, schema))
        if self._address.schema is not None:
            check_schema(self._address.schema, self._address.kind)
        self._hosts = self._address.display_name
        self._product_name = self._address.dialect.PRODUCT

        options["prefix"] = prefix_for(database, options.get("prefix", ""))
        super().__init__(
            name, _DEFAULT_LEASE if timeout is None else lease_ms(timeout, 0.01) / 1000, **options
        )

    def __repr__(self) -> str:
        if self._address.resolve:
            self._hosts = self._address.resolve().display_name
        return super().__repr__()

    @property
    def _db_system(self) -> str:  # type: ignore[override]
        return self._address.kind

    @property
    def _session_backend(self) -> Row:
        address = self._address
        database = database_at(address.resolve() if address.resolve else address)
        return Row(database, self._server_key, self.timeout)

    @property
    def _lock_identity(self) -> tuple[str, bytes]:
        address = self._address
        return (address.resolve() if address.resolve else address).table, self._server_key

    def _acquire_on_backend(
        self, label: bytes, deadline_ns: int | None, pending: PendingAcquire
    ) -> BlockingSteps:
        row = self._session_backend
        row.occupies_pool_slot = occupies_pooled_connection(self._address)
        return row.acquire(label, deadline_ns, pending)

    def _release_grant(self, grant: SessionGrant) -> BlockingSteps:
        if isinstance(grant, RowGrant) and grant.pin is None:
            warn_if_in_transaction()
        yield from grant.release()

    def _reacquire_callback(
        self, caller: Caller, deadline_ns: int | None
    ) -> Callable[[bytes, PendingAcquire], None] | None:
        pins = pins_by_owner.get(caller.owner)
        pin = pins.get(self._lock_identity) if pins else None
        if pin is None or isinstance(self, OnceLock):  # a job must check the record of its last run first
            return None

        row = self._session_backend
        waits = deadline_ns is None or deadline_ns > now_ns()
        return partial(pin.resume, row) if pin.can_resume(caller, row, waits) else None
