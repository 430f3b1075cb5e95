"""The library repeats what an engine has failed to send, with the tries and the time that the client gives.

The repeats use a new connection object of the client's pool. That is in the state in which a first try would
have left one of the client's, and has the defaults and the `Retry` of the installed version.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from redbolt._holders.calls import Calls
from redbolt._redis.commands import Command

__all__ = ["Send", "cluster_retries", "new_connection", "repeat", "words_of"]

Send: TypeAlias = Callable[..., Calls]
"""Sends the words of a command, and returns the reply."""


def new_connection(pool: Any) -> Any:
    """A connection object like those of a pool, which is not connected."""
    return pool.connection_class(**pool.connection_kwargs)


def words_of(command: Command, *arguments: bytes) -> tuple[str | bytes | int, ...]:
    """A command in the variant that works everywhere. The first argument is the key."""
    name, *rest = (arguments[part] if isinstance(part, int) else part for part in command.variants[-1])
    if name == b"EVAL":  # the asyncio cluster of redis-py 5 calculates with the number of keys
        return "EVAL", rest[0], int(rest[1]), *rest[2:]
    return name.decode(), *rest


def repeat(
    client: Any,
    one_try: Callable[[Send], Calls],
    error: Exception | None,
    drive: Callable[[Calls], Any],
    on_failure: Callable[[Any, Exception], Any],
    may_connect: bool,
) -> Calls:
    """Make the tries that are left, and return the result of the one that succeeds.

    Args:
        error: that of the first try; None if none was spent.
        drive: `make_calls` or `await_calls`.
        on_failure: gets the connection and the error of each try.
        may_connect: if False, the client's `Retry` only judges the error, and then the client sends.
    """
    pool = getattr(client, "connection_pool", None)
    if pool is None:
        if error is not None and not cluster_retries(client):
            raise error
        return (yield from one_try(partial(_send_by_client, client)))

    connection = new_connection(pool)
    errors = [] if error is None else [error]

    def next_try() -> Any:
        if errors:
            raise errors.pop()
        return drive(one_try(partial(_send_on, pool, connection))) if may_connect else connection.disconnect()

    try:
        result = yield partial(connection.retry.call_with_retry, next_try, partial(on_failure, connection))
        return result if may_connect else (yield from one_try(partial(_send_by_client, client)))
    except GeneratorExit:
        connection = None  # a destroyed task can await nothing
        raise
    finally:
        if connection is not None:
            yield connection.disconnect


def cluster_retries(client: Any) -> bool:
    """Whether the client of a cluster repeats a command that has failed."""
    attempts = getattr(client, "cluster_error_retry_attempts", None)  # before redis-py 6
    return bool(client.retry.get_retries() if attempts is None else attempts)


def _send_by_client(client: Any, *words: str | bytes | int) -> Calls:
    return (yield partial(client.execute_command, *words, NEVER_DECODE=[]))


def _send_on(pool: Any, connection: Any, *words: str | bytes | int) -> Calls:
    if hasattr(pool, "get_master_address"):  # or a new connection of Sentinel would go to localhost
        connection.host, connection.port = yield pool.get_master_address
    yield partial(connection.send_command, *words)
    return (yield partial(connection.read_response, disable_decoding=True))
