"""Connections that an engine of SQLAlchemy opens for us, with its arguments and its hooks."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from importlib import import_module
from typing import Final

from redbolt._sql.dialect import Settings
from redbolt._sql.frameworks import AlchemyEngine, AlchemyPool, AlchemyUrl
from redbolt._sql.logins import Logins, is_about_tls
from redbolt.errors import SetupError

__all__ = ["can_log_in", "connect", "is_told_by_url", "settings_in"]

_PATIENCE: Final = 10  # seconds for an engine for asyncio
_CHOOSE_TABLE: Final = frozenset(
    [
        "host",
        "port",
        "unix_socket",
        "user",
        "database",
        "dbname",
        "db",
        "options",
        "server_settings",
        "init_command",
        "read_default_file",
        "service",
        "dsn",
    ]
)


def settings_in(url: AlchemyUrl) -> Settings:
    """What the URL of an engine says. That names the database, but is not enough to log in."""
    parts = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    settings: Settings = {name: value for name, value in parts.items() if value}
    settings["password"] = url.password
    for name, value in url.query.items():
        settings[name] = value if isinstance(value, str) else ",".join(value)
    return settings


def can_log_in(engine: AlchemyEngine) -> bool:
    """False if the URL has ``sslmode`` for asyncpg, which rejects it, and no hook could translate that."""
    has_rejected_option = engine.driver == "asyncpg" and "sslmode" in engine.url.query
    return not (has_rejected_option and is_told_by_url(engine))


def is_told_by_url(engine: AlchemyEngine) -> bool:
    """Whether a login by the URL alone is as strict as the engine's, and finds the same table."""
    arguments = _arguments_before_hooks(engine)
    if arguments is None or list(engine.dialect.dispatch.do_connect):
        return False
    if not all(_is_of_alchemy(hook) for hook in engine.pool.dispatch.connect.listeners):
        return False

    _, of_url = engine.dialect.create_connect_args(engine.url)
    added = (name for name, value in arguments.items() if name not in of_url or value != of_url[name])
    return not any(is_about_tls(name) or name in _CHOOSE_TABLE for name in added)


def _is_of_alchemy(hook: object) -> bool:
    return str(getattr(hook, "__module__", "")).startswith("sqlalchemy.")


def connect(engine: AlchemyEngine, dialect: Logins) -> object:
    """Open a connection of our driver. Blocks, so this thread has no running event loop."""
    if not engine.dialect.is_async:
        return _connect(engine, dialect)

    # The application's loop cannot do it: it may be blocked, or closed, when a lease needs a new connection.
    connecting = import_module("sqlalchemy.util").greenlet_spawn(_connect, engine, dialect)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(asyncio.wait_for(connecting, _PATIENCE))


def _connect(engine: AlchemyEngine, dialect: Logins) -> object:
    pool = engine.pool.recreate()  # works even while the engine's pool is exhausted
    _leave_first_connection_to_application(pool)

    pooled = pool.connect()
    driver = pooled.driver_connection
    pooled.detach()

    connection = pooled.dbapi_connection
    pooled.dbapi_connection = None  # or its finalizer would touch the connection
    return dialect.adopt(connection, driver, partial(_arguments, engine))


def _leave_first_connection_to_application(pool: AlchemyPool) -> None:
    """Take the hooks that run only once out of our pool.

    One of them sets up the dialect. If it ran here, tasks that connect meanwhile would not wait for it.
    """
    hooks = pool.dispatch.connect.listeners
    for hook in list(hooks):
        if getattr(hook, "__qualname__", "").startswith("only_once."):
            hooks.remove(hook)


def _arguments(engine: AlchemyEngine) -> Settings:
    """The URL and ``connect_args`` after the ``do_connect`` hooks."""
    arguments = _arguments_before_hooks(engine)
    if arguments is None:
        raise _unknown_login(engine)

    for hook in engine.dialect.dispatch.do_connect:
        if (made := hook(engine.dialect, None, [], arguments)) is not None:
            made.close()
            raise _unknown_login(engine)
    return arguments


def _arguments_before_hooks(engine: AlchemyEngine) -> Settings | None:
    """Only the engine's creator has them. None if that is the application's own."""
    creator = engine.pool._creator
    known = inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}
    if "cparams" not in known or any(known.get("cargs_tup") or known.get("cargs") or ()):
        return None
    return dict(known["cparams"])


def _unknown_login(engine: AlchemyEngine) -> SetupError:
    return SetupError(
        f"redbolt cannot tell how this engine logs in with {engine.driver}: give the lock a URL, or an"
        " engine for psycopg or PyMySQL"
    )
