"""Converts an engine's failure messages to the errors that redis-py would raise."""

from __future__ import annotations

import errno
import re

from redis import exceptions
from redis.exceptions import RedisError

from redbolt._base.system import strerror
from redbolt._redis.clients.node import Node

__all__ = ["QUEUED_PREFIX", "SKIPPED_PREFIX", "error_of"]

QUEUED_PREFIX = "queued behind"
"""The prefix of an engine's failure message when another thread will read the reply."""
SKIPPED_PREFIX = "left out until it answers again: "
"""The prefix of an engine's failure message when the server was skipped."""


# Error codes that redis-py has a class for. It omits the code from the message.
_CLASS_BY_CODE: dict[str, type[RedisError]] = {
    "ERR": exceptions.ResponseError,
    "ASK": exceptions.AskError,
    "CLUSTERDOWN": exceptions.ClusterDownError,
    "LOADING": exceptions.BusyLoadingError,
    "MASTERDOWN": exceptions.MasterDownError,
    "MOVED": exceptions.MovedError,
    "NOAUTH": exceptions.AuthenticationError,
    "NOPERM": exceptions.NoPermissionError,
    "NOSCRIPT": exceptions.NoScriptError,
    "OOM": exceptions.OutOfMemoryError,
    "READONLY": exceptions.ReadOnlyError,
    "TRYAGAIN": exceptions.TryAgainError,
    "WRONGPASS": exceptions.AuthenticationError,
}
# ERR messages for which redis-py raises a more specific class.
_CLASS_BY_MESSAGE: dict[str, type[RedisError]] = {
    "max number of clients reached": exceptions.ConnectionError,
    "invalid password": exceptions.AuthenticationError,
    "AUTH <password> called without any password": exceptions.AuthenticationError,
    "Client sent AUTH, but no password is set": exceptions.AuthenticationError,
}


def error_of(cause: str, node: Node) -> RedisError:
    """Return the exception that redis-py would raise for the engine failure message ``cause``."""
    cause = cause.removeprefix(SKIPPED_PREFIX)
    if re.match(r"[A-Z][A-Z]+ ", cause):
        error_code, _, rest = cause.partition(" ")
        if error_code not in _CLASS_BY_CODE:
            return exceptions.ResponseError(cause)
        if error_code == "ERR":
            for message, error_class in _CLASS_BY_MESSAGE.items():
                if rest.startswith(message):
                    return error_class(rest)
        return _CLASS_BY_CODE[error_code](rest)
    address = node.path or f"{node.host}:{node.port}"
    if cause.startswith(("no answer", QUEUED_PREFIX)):
        return exceptions.TimeoutError(f"Timeout reading from {address}")
    if cause.startswith("no connection"):
        return exceptions.TimeoutError("Timeout connecting to server")
    if cause == "the server closed the connection":
        return exceptions.ConnectionError("Connection closed by server.")
    for code in errno.errorcode:
        if strerror(code) == cause:
            if code in (errno.ECONNRESET, errno.EPIPE):
                return exceptions.ConnectionError(f"Error while reading from {address} : {(code, cause)}")
            return exceptions.ConnectionError(f"Error {code} connecting to {address}. {cause}.")
    return exceptions.ConnectionError(f"Error connecting to {address}. {cause}.")
