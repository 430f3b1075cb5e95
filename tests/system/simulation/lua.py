"""Runs the library's scripts in Lua 5.1, as a server does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from hashlib import sha1
from typing import Any

from .commands import ErrorReply, Reply

__all__ = ["digest", "evaluate"]

_SERVER = b"""
local digest = ...
redis = {sha1hex = digest}
function redis.error_reply(text) return {err = text} end
function redis.status_reply(text) return {ok = text} end
function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then error(reply) end
  return reply
end
return function(script, keys, arguments, execute, is_recent)
  KEYS, ARGV, redis.pcall, redis.setresp = keys, arguments, execute, is_recent
  local done, reply = pcall(script)
  if not done and type(reply) ~= 'table' then error(reply) end
  return reply
end
"""


def digest(text: bytes) -> bytes:
    """The SHA-1 in hexadecimal, which also names a script."""
    return sha1(text, usedforsecurity=False).hexdigest().encode()


@cache
def _interpreter() -> tuple[Any, Any]:
    from lupa.lua51 import LuaRuntime  # lazy: the history tests import this package but need no Lua

    lua = LuaRuntime(encoding=None)
    return lua, lua.execute(_SERVER, digest)


@cache
def _compiled(body: bytes) -> Any:
    return _interpreter()[0].compile(body)


def evaluate(
    body: bytes,
    keys: Sequence[bytes],
    arguments: Sequence[bytes],
    execute: Callable[..., Reply],
    is_recent: bool,
) -> Reply:
    """Run a script, whose commands go to ``execute``. Unless ``is_recent``, the script sees the Lua API of
    Redis 5. A Lua error in the script raises an exception.
    """
    lua, run = _interpreter()

    def call(*arguments: Any) -> Any:
        return _to_lua(
            lua,
            execute(
                *[argument if isinstance(argument, bytes) else b"%.17g" % argument for argument in arguments]
            ),
        )

    return _from_lua(run(_compiled(body), lua.table(*keys), lua.table(*arguments), call, is_recent))


def _to_lua(lua: Any, reply: Reply) -> Any:
    if isinstance(reply, (str, ErrorReply)):
        return lua.table_from({b"ok" if isinstance(reply, str) else b"err": str(reply).encode()})
    if isinstance(reply, list):
        return lua.table(*[_to_lua(lua, part) for part in reply])
    return False if reply is None else reply


def _from_lua(value: Any) -> Reply:
    if value is None or value is False:
        return None
    if isinstance(value, (bytes, int, float)):
        return value if isinstance(value, bytes) else int(value)
    if value[b"err"]:
        return ErrorReply(value[b"err"].decode())
    return value[b"ok"].decode() if value[b"ok"] else [_from_lua(part) for part in value.values()]
