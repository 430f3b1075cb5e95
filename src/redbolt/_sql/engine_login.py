"""Opens connections through an SQLAlchemy engine, so that its arguments and hooks apply."""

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

_CONNECT_TIMEOUT: Final = 10  # the connect timeout for an asyncio engine, in seconds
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
    """Return the settings in an engine's URL. They identify the database, but are not enough to connect."""
    parts = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    settings: Settings = {name: value for name, value in parts.items() if value}
    settings["password"] = url.password
    for name, value in url.query.items():
        settings[name] = value if isinstance(value, str) else ",".join(value)
    return settings


def can_log_in(engine: AlchemyEngine) -> bool:
    """Return whether the engine can connect.

    It cannot if its URL passes ``sslmode`` to asyncpg, which rejects that option, and no hook could translate
    the option.
    """
    has_rejected_option = engine.driver == "asyncpg" and "sslmode" in engine.url.query
    return not (has_rejected_option and is_told_by_url(engine))


def is_told_by_url(engine: AlchemyEngine) -> bool:
    """Return whether connecting with the URL alone is as secure as the engine, and finds the same table."""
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
    """Open a psycopg or PyMySQL connection. This blocks, so the thread must have no running event loop."""
    if not engine.dialect.is_async:
        return _connect(engine, dialect)

    # Use a private event loop: the application's loop may be blocked or closed when a lease needs a new
    # connection.
    connecting = import_module("sqlalchemy.util").greenlet_spawn(_connect, engine, dialect)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(asyncio.wait_for(connecting, _CONNECT_TIMEOUT))


def _connect(engine: AlchemyEngine, dialect: Logins) -> object:
    # Use a copy of the pool, so that connecting works even while the engine's own pool is exhausted.
    pool = engine.pool.recreate()
    _leave_first_connection_to_application(pool)

    pooled = pool.connect()
    driver = pooled.driver_connection
    pooled.detach()

    connection = pooled.dbapi_connection
    pooled.dbapi_connection = None  # otherwise the pooled object's finalizer would touch the connection
    return dialect.adopt(connection, driver, partial(_arguments, engine))


def _leave_first_connection_to_application(pool: AlchemyPool) -> None:
    """Remove the run-once hooks from our copy of the pool.

    One of them sets up the dialect. If it ran here, tasks that connect meanwhile would not wait for it.
    """
    hooks = pool.dispatch.connect.listeners
    for hook in list(hooks):
        if getattr(hook, "__qualname__", "").startswith("only_once."):
            hooks.remove(hook)


def _arguments(engine: AlchemyEngine) -> Settings:
    """Return the connection arguments (URL and ``connect_args``) after applying the ``do_connect`` hooks."""
    arguments = _arguments_before_hooks(engine)
    if arguments is None:
        raise _unknown_login(engine)

    for hook in engine.dialect.dispatch.do_connect:
        if (made := hook(engine.dialect, None, [], arguments)) is not None:
            made.close()
            raise _unknown_login(engine)
    return arguments


def _arguments_before_hooks(engine: AlchemyEngine) -> Settings | None:
    """Read the connection arguments from the engine's creator function, the only place that has them.

    Return None if the application has supplied its own creator.
    """
    creator = engine.pool._creator
    known = inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}
    if "cparams" not in known or any(known.get("cargs_tup") or known.get("cargs") or ()):
        return None
    return dict(known["cparams"])


def _unknown_login(engine: AlchemyEngine) -> SetupError:
    return SetupError(
        f"cannot read the connection settings of this {engine.driver} engine: give the lock a URL, or an"
        " engine for psycopg or PyMySQL"
    )
