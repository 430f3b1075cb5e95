"""Defines `Command`, with its variants and its reply decoder, and loads the Lua scripts."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cache
from pathlib import Path
from typing import Any

__all__ = [
    "ALLOW_UNDECLARED_KEYS",
    "KEY",
    "Command",
    "Decoder",
    "Part",
    "Variants",
    "cluster_commands",
    "non_idempotent_script",
    "script",
    "source_of",
    "variadic_script",
]

type Part = bytes | int
"""One word of a command: literal bytes, or the index of an argument. Argument 0 is the key. A negative index
marks a packed argument, which holds any number of words joined by `_redis.protocol.packing.pack_arguments`. A
packed argument must be the command's last part and last argument.
"""
type Variants = tuple[tuple[Part, ...], ...]

KEY = 0
_LUA_DIRECTORY = Path(__file__).parent / "lua"
_INCLUDE_PREFIX = b"-- include "
# Dragonfly needs this flag for undeclared keys.
ALLOW_UNDECLARED_KEYS = b"--!df flags=allow-undeclared-keys\n"


def _read_package_file(path: str) -> bytes:
    """Read a file from the package, which may be in a zip archive."""
    loader: Any = __spec__.loader
    data: bytes = loader.get_data(path)
    return data


class Decoder(IntEnum):
    """How a server's reply is converted to a yes or no vote. A possible TTL never counts as "yes"."""

    # The status OK means yes, and nil means no.
    OK = 0
    # The integer 1 or the status OK means yes. 0, nil or a WRONGTYPE error means no.
    FLAG = 1
    # The integer 1 means yes, and counts as a deleted token. 0 or WRONGTYPE also means yes, because the token
    # is already gone.
    GONE = 2
    # A string equal to argument 1 means yes. Another string, nil or WRONGTYPE means no.
    SAME = 3
    # Any status reply means yes, and its text is kept. Kvrocks sends a script's status as a string, which is
    # accepted too.
    TEXT = 4
    # A PTTL reply of -2 (no such key) means yes. -1 (never expires) or a TTL in ms means no.
    TTL = 5
    # Any integer means yes.
    INTEGER = 6


@dataclass(slots=True, eq=False, repr=False)
class Command:
    """One command that a request sends to every node.

    ``variants`` are tried in order on each node. If a node does not know or permit a variant, the next one is
    used for that node from then on. The last one works on all servers.

    ``writes`` means that the command writes or deletes the token in argument 1. ``deletes`` means that it
    deletes only a matching token, so it is safe to send at any time, even to an unresponsive node.
    ``is_attempt`` means that it acquires a free lock, or replaces another token. ``undo`` is the index of the
    delete command to send if the outcome of a write is unknown, or negative if there is none. That command
    takes the leading
    arguments of the write. ``old_token_index`` is the index of an argument with another token, whose pending
    writes must run first, or 0 if there is none.

    ``fallback`` is the command, with the same arguments, that sets the TTL on a node that refuses this one's
    script. It is no variant, because it can lower a TTL: its sender has to know that it was sent.

    ``may_run_late`` means that no later command depends on this one. Its script is then sent by digest even
    if nobody awaits the reply, although a refusal delays it until the reply is read.
    """

    index: int
    name: str
    decoder: Decoder
    variants: Variants
    writes: bool = False
    deletes: bool = False
    is_attempt: bool = False
    undo: int = -1
    old_token_index: int = 0
    fallback: Command | None = None
    may_run_late: bool = False
    argument_count: int = field(init=False)  # the number of arguments, including the key

    def __post_init__(self) -> None:
        indexes = [abs(part) for variant in self.variants for part in variant if isinstance(part, int)]
        self.argument_count = 1 + max(indexes)

    @property
    def plain_variant_count(self) -> int:
        """The number of leading variants that are plain commands, not scripts. Once a node has answered such
        a variant, it can be sent without waiting for the reply.
        """
        return sum(variant[0] not in (b"EVALSHA", b"EVAL") for variant in self.variants)

    @property
    def acquires_free_lock(self) -> bool:
        """Whether the command acquires only a free lock, and does not replace another token."""
        return self.is_attempt and not self.old_token_index

    @property
    def packed_argument(self) -> int:
        """The index of the packed argument (see `Part`), or 0 if there is none."""
        last = self.variants[0][-1]
        return -last if isinstance(last, int) and last < 0 else 0


def script(name: str, *argv: Part, keys: tuple[Part, ...] = ()) -> Variants:
    return _variants_of_script(name, b"%d" % (1 + len(keys)), KEY, *keys, *argv)


def non_idempotent_script(name: str, *argv: Part) -> Variants:
    """Return only the ``EVAL`` variant, for a script that must not run twice, such as an increment. A proxy
    may report an error after the server has run the script, and a fallback variant would then run it again.
    """
    return script(name, *argv)[1:]


def variadic_script(name: str, *keys: Part) -> Variants:
    """Return the variants of a script that takes any number of keys and arguments. Argument 2 is the key
    count, and argument 3 packs the remaining keys and the script's arguments.
    """
    return _variants_of_script(name, 2, KEY, *keys, -3)


def source_of(name: str) -> bytes:
    """Return a script's source, for use in a pipelined ``EVAL``."""
    return _load_lua(f"{name}.lua")


def _variants_of_script(name: str, *parts: Part) -> Variants:
    text = _load_lua(f"{name}.lua")
    return _variants_of_source(ALLOW_UNDECLARED_KEYS + text if b"is_apart(" in text else text, *parts)


@cache
def _load_lua(file: str) -> bytes:
    """Load a Lua file, expand lines such as ``-- include now.lua``, and drop comment lines and blank lines.
    End-of-line comments are kept, so editing one changes the script's SHA-1 digest.
    """
    lines = []
    # importlib.resources would take 10 ms to import.
    for line in _read_package_file(str(_LUA_DIRECTORY / file)).splitlines():
        if line.startswith(_INCLUDE_PREFIX):
            lines.append(_load_lua(line.removeprefix(_INCLUDE_PREFIX).decode()))
        elif line and not line.lstrip().startswith(b"--"):
            lines.append(line)
    return b"\n".join(lines)


def _variants_of_source(text: bytes, *parts: Part) -> Variants:
    sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
    return (b"EVALSHA", sha, *parts), (b"EVAL", text, *parts)


_PUBLISH = b"redis.pcall('publish',"
_PUBLISH_AND_SPUBLISH = b"""\
local function publish(channel, message)
  local receivers = redis.pcall('publish', channel, message)
  if redis.acl_check_cmd and redis.acl_check_cmd('spublish', channel, message) then
    redis.pcall('spublish', channel, message)
  end
  return receivers
end
"""
_MIGRATION_CHECK = b"\nif is_apart('redbolt_commit:', '') then return MOVING end\n"
_KEYS_FROM_ARGV = b"local KEYS = {KEYS[1]}\nfor i = 2, %b do KEYS[i] = table.remove(ARGV, 1) end\n"


def cluster_commands(commands: Sequence[Command]) -> dict[int, Command]:
    """Return the cluster versions of the commands that need one, keyed by the original command's index."""
    by_index: dict[int, Command] = {}
    for command in commands:
        if variants := _variants_in_cluster(command):
            by_index[command.index] = replace(command, index=len(commands) + len(by_index), variants=variants)
    for command in by_index.values():
        if command.undo >= 0:
            command.undo = by_index[command.undo].index
    return by_index


def _variants_in_cluster(command: Command) -> Variants:
    """Return a command's variants for a cluster, or an empty tuple if the usual variants work."""
    _, text, *parts = command.variants[-1]
    if command.is_attempt or not isinstance(text, bytes):
        return ()
    if command.writes and not command.deletes and b"is_apart(" in text:
        # Reply with ASK instead of TRYAGAIN during a slot migration. The watchdog then leaves the lease's
        # renewal to the background thread that handles cluster redirections.
        variants = _variants_of_source(text.replace(b"'TRYAGAIN ", b"'ASK "), *parts)
        return variants[-len(command.variants) :]
    if _PUBLISH not in text:
        return ()
    key_count = parts[0]
    if command.packed_argument:
        # A commit must wait for a slot migration to end. Otherwise the server would abort the script halfway,
        # when it rewrites a key that it has deleted.
        text = _load_lua("same_server.lua") + _MIGRATION_CHECK + text
    elif key_count != b"1":
        # A migrating slot rejects a script unless all its declared keys exist, and a channel is never an
        # existing key. So declare only the first key.
        text = _KEYS_FROM_ARGV % key_count + text
        parts[0] = b"1"
    # In a cluster, Redisson listens only to sharded Pub/Sub (SPUBLISH, since Redis 7).
    variants = _variants_of_source(_PUBLISH_AND_SPUBLISH + text.replace(_PUBLISH, b"publish("), *parts)
    return variants[-len(command.variants) :]
