"""Converts an engine's failure messages to the errors that redis-py would raise."""

from __future__ import annotations

import errno
import re

from redis import exceptions
from redis.exceptions import RedisError

from redbolt._base.system import strerror
from redbolt.node import Node

__all__ = ["BEHIND", "LEFT_OUT", "error_of"]

BEHIND = "queued behind"
"""The prefix of an engine's failure message when another thread will read the reply."""
LEFT_OUT = "left out until it answers again: "
"""The prefix of an engine's failure message when the server was skipped."""


# Error codes that redis-py has a class for. It omits the code from the message.
_CLASSES: dict[str, type[RedisError]] = {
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
_MESSAGES: dict[str, type[RedisError]] = {
    "max number of clients reached": exceptions.ConnectionError,
    "invalid password": exceptions.AuthenticationError,
    "AUTH <password> called without any password": exceptions.AuthenticationError,
    "Client sent AUTH, but no password is set": exceptions.AuthenticationError,
}


def error_of(cause: str, node: Node) -> RedisError:
    """Return the exception that redis-py would raise for the engine failure message ``cause``."""
    cause = cause.removeprefix(LEFT_OUT)
    if re.match(r"[A-Z][A-Z]+ ", cause):
        word, _, rest = cause.partition(" ")
        if word not in _CLASSES:
            return exceptions.ResponseError(cause)
        if word == "ERR":
            for message, kind in _MESSAGES.items():
                if rest.startswith(message):
                    return kind(rest)
        return _CLASSES[word](rest)
    where = node.path or f"{node.host}:{node.port}"
    if cause.startswith(("no answer", BEHIND)):
        return exceptions.TimeoutError(f"Timeout reading from {where}")
    if cause.startswith("no connection"):
        return exceptions.TimeoutError("Timeout connecting to server")
    if cause == "the server closed the connection":
        return exceptions.ConnectionError("Connection closed by server.")
    for code in errno.errorcode:
        if strerror(code) == cause:
            if code in (errno.ECONNRESET, errno.EPIPE):
                return exceptions.ConnectionError(f"Error while reading from {where} : {(code, cause)}")
            return exceptions.ConnectionError(f"Error {code} connecting to {where}. {cause}.")
    return exceptions.ConnectionError(f"Error connecting to {where}. {cause}.")
