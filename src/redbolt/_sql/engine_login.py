"""Connections that an engine of SQLAlchemy opens for us, with its arguments and its hooks."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from importlib import import_module
from typing import Final

from redbolt._sql.dialect import Settings
from redbolt._sql.frameworks import AlchemyEngine, AlchemyUrl
from redbolt._sql.logins import Logins
from redbolt.errors import SetupError

__all__ = ["connect", "settings_in"]

_PATIENCE: Final = 10  # seconds for an engine for asyncio


def settings_in(url: AlchemyUrl) -> Settings:
    """What the URL of an engine says. That names the database, but is not enough to log in."""
    parts = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    settings: Settings = {name: value for name, value in parts.items() if value}
    settings["password"] = url.password
    for name, value in url.query.items():
        settings[name] = value if isinstance(value, str) else ",".join(value)
    return settings


def connect(engine: AlchemyEngine, dialect: Logins) -> object:
    """Open a connection of our driver. Blocks, so this thread has no running event loop."""
    if not engine.dialect.is_async:
        return _connect(engine, dialect)

    # The application's loop cannot do it: it may be blocked, or closed, when a lease needs a new connection.
    connecting = import_module("sqlalchemy.util").greenlet_spawn(_connect, engine, dialect)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(asyncio.wait_for(connecting, _PATIENCE))


def _connect(engine: AlchemyEngine, dialect: Logins) -> object:
    pooled = engine.pool.recreate().connect()  # works even while the engine's pool is exhausted
    driver = pooled.driver_connection
    pooled.detach()

    connection = pooled.dbapi_connection
    pooled.dbapi_connection = None  # or its finalizer would touch the connection
    return dialect.adopt(connection, driver, partial(_arguments, engine))


def _arguments(engine: AlchemyEngine) -> Settings:
    """The URL and ``connect_args`` after the ``do_connect`` hooks. Only the engine's creator has them."""
    creator = engine.pool._creator
    known = inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}
    if "cparams" not in known or known.get("cargs_tup") or known.get("cargs"):
        raise _unknown_login(engine)

    arguments = dict(known["cparams"])
    for hook in engine.dialect.dispatch.do_connect:
        if (made := hook(engine.dialect, None, [], arguments)) is not None:
            made.close()
            raise _unknown_login(engine)
    return arguments


def _unknown_login(engine: AlchemyEngine) -> SetupError:
    return SetupError(
        f"it cannot be seen how this engine logs in with {engine.driver}: give the lock a URL, or an engine"
        " for psycopg or PyMySQL"
    )
