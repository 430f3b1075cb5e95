"""Opens connections through an SQLAlchemy engine, so that its arguments and hooks apply."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from importlib import import_module
from typing import Final

from redbolt._locks.sql.connect_interface import ConnectInterface, is_tls_option
from redbolt._locks.sql.dialect import Settings
from redbolt._locks.sql.framework_protocols import AlchemyEngine, AlchemyPool, AlchemyUrl
from redbolt.errors import SetupError

__all__ = ["can_connect", "connect", "is_url_sufficient", "settings_from_url"]

_CONNECT_TIMEOUT: Final = 10  # the connect timeout for an asyncio engine, in seconds
_TABLE_SELECTING_OPTIONS: Final = frozenset(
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


def settings_from_url(url: AlchemyUrl) -> Settings:
    """Return the settings in an engine's URL. They identify the database, but are not enough to connect."""
    parts = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    settings: Settings = {name: value for name, value in parts.items() if value}
    settings["password"] = url.password
    for name, value in url.query.items():
        settings[name] = value if isinstance(value, str) else ",".join(value)
    return settings


def can_connect(engine: AlchemyEngine) -> bool:
    """Return whether the engine can connect.

    It cannot if its URL passes ``sslmode`` to asyncpg, which rejects that option, and no hook could translate
    the option.
    """
    has_rejected_option = engine.driver == "asyncpg" and "sslmode" in engine.url.query
    return not (has_rejected_option and is_url_sufficient(engine))


def is_url_sufficient(engine: AlchemyEngine) -> bool:
    """Return whether connecting with the URL alone is as secure as the engine, and finds the same table."""
    arguments = _arguments_before_hooks(engine)
    if arguments is None or list(engine.dialect.dispatch.do_connect):
        return False
    if not all(_is_sqlalchemy_hook(hook) for hook in engine.pool.dispatch.connect.listeners):
        return False

    _, url_arguments = engine.dialect.create_connect_args(engine.url)
    added = (
        name for name, value in arguments.items() if name not in url_arguments or value != url_arguments[name]
    )
    return not any(is_tls_option(name) or name in _TABLE_SELECTING_OPTIONS for name in added)


def _is_sqlalchemy_hook(hook: object) -> bool:
    return str(getattr(hook, "__module__", "")).startswith("sqlalchemy.")


def connect(engine: AlchemyEngine, dialect: ConnectInterface) -> object:
    """Open a psycopg or PyMySQL connection. This blocks, so the thread must have no running event loop."""
    if not engine.dialect.is_async:
        return _connect(engine, dialect)

    # Use a private event loop: the application's loop may be blocked or closed when a lease needs a new
    # connection.
    connecting = import_module("sqlalchemy.util").greenlet_spawn(_connect, engine, dialect)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(asyncio.wait_for(connecting, _CONNECT_TIMEOUT))


def _connect(engine: AlchemyEngine, dialect: ConnectInterface) -> object:
    # Use a copy of the pool, so that connecting works even while the engine's own pool is exhausted.
    pool = engine.pool.recreate()
    _remove_run_once_hooks(pool)

    pooled = pool.connect()
    driver = pooled.driver_connection
    pooled.detach()

    connection = pooled.dbapi_connection
    pooled.dbapi_connection = None  # otherwise the pooled object's finalizer would touch the connection
    return dialect.adopt(connection, driver, partial(_arguments_after_hooks, engine))


def _remove_run_once_hooks(pool: AlchemyPool) -> None:
    """Remove the run-once hooks from our copy of the pool.

    One of them sets up the dialect. If it ran here, tasks that connect meanwhile would not wait for it.
    """
    hooks = pool.dispatch.connect.listeners
    for hook in list(hooks):
        if getattr(hook, "__qualname__", "").startswith("only_once."):
            hooks.remove(hook)


def _arguments_after_hooks(engine: AlchemyEngine) -> Settings:
    """Return the connection arguments (URL and ``connect_args``) after applying the ``do_connect`` hooks."""
    arguments = _arguments_before_hooks(engine)
    if arguments is None:
        raise _unknown_settings_error(engine)

    for hook in engine.dialect.dispatch.do_connect:
        if (connection := hook(engine.dialect, None, [], arguments)) is not None:
            connection.close()
            raise _unknown_settings_error(engine)
    return arguments


def _arguments_before_hooks(engine: AlchemyEngine) -> Settings | None:
    """Read the connection arguments from the engine's creator function, the only place that has them.

    Return None if the application has supplied its own creator.
    """
    creator = engine.pool._creator
    closure = inspect.getclosurevars(creator).nonlocals if inspect.isfunction(creator) else {}
    if "cparams" not in closure or any(closure.get("cargs_tup") or closure.get("cargs") or ()):
        return None
    return dict(closure["cparams"])


def _unknown_settings_error(engine: AlchemyEngine) -> SetupError:
    return SetupError(
        f"cannot read the connection settings of this {engine.driver} engine: give the lock a URL, or an"
        " engine for psycopg or PyMySQL"
    )
