"""What a command is: its variants, best first, and the way to read its reply."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path
from typing import Any, TypeAlias

__all__ = [
    "DERIVES_KEYS",
    "KEY",
    "Command",
    "Decoder",
    "Part",
    "Variants",
    "in_cluster",
    "script",
    "script_of_any",
    "source_of",
    "unrepeatable",
]

Part: TypeAlias = bytes | int
"""A part of a command: literal bytes, or the number of an argument. 0 is the key. A negative number: that
argument stands for any number of further words, which `redbolt._redis.packing.pack_arguments` has joined. It
is the last part and the last argument of its command.
"""
Variants: TypeAlias = tuple[tuple[Part, ...], ...]

KEY = 0
_LUA = Path(__file__).parent / "lua"
_INCLUDE = b"-- include "
DERIVES_KEYS = b"--!df flags=allow-undeclared-keys\n"  # Dragonfly refuses such a script without it


def _read(path: str) -> bytes:
    """A file of the package, which may be in a zip archive."""
    loader: Any = __spec__.loader
    data: bytes = loader.get_data(path)
    return data


class Decoder(IntEnum):
    """How a reply becomes a vote. "Yes" is never read from a number that could be a time to live."""

    OK = 0  # status OK: yes; nil: no
    FLAG = 1  # integer 1 or status OK: yes; 0, nil or WRONGTYPE: no
    GONE = 2  # integer 1: yes, and one deleted token; 0 or WRONGTYPE: yes (there is no such token)
    SAME = 3  # a string equal to argument 1: yes; another string, nil or WRONGTYPE: no
    TEXT = 4  # a status, or the string that Kvrocks makes of a script's status: yes, with the text
    TTL = 5  # integer -2: yes (there is no such key); -1 (never expires) or the remaining ms: no


@dataclass(slots=True, eq=False, repr=False)
class Command:
    """One command that a request sends to every node.

    ``variants`` are tried in order on each node. If a node does not know or permit a variant, the next one is
    used for that node from then on. The last one works on all servers.

    ``writes``: argument 1 is the token that the command writes or deletes. ``deletes``: the command deletes
    only a matching token, so it is safe to send at any time, also to an unresponsive node. ``tries``: the
    command acquires a free lock, or replaces another token. ``undo``: index of the delete that must follow if
    the result of a write is unknown; its arguments are the first arguments of the write. Below 0: none.
    ``after``: the argument with another token, whose writes must be executed before; 0: none.
    """

    index: int
    name: str
    decoder: Decoder
    variants: Variants
    writes: bool = False
    deletes: bool = False
    tries: bool = False
    undo: int = -1
    after: int = 0

    @property
    def native(self) -> int:
        """The number of leading variants that are plain commands, not scripts. Once a node has answered such
        a variant, it can be sent without waiting for the reply.
        """
        return sum(variant[0] not in (b"EVALSHA", b"EVAL") for variant in self.variants)

    @property
    def begins(self) -> bool:
        """Whether the command acquires only a free lock, and does not replace another token."""
        return self.tries and not self.after

    @property
    def argument_count(self) -> int:
        """The number of arguments, including the key."""
        return 1 + max(abs(part) for form in self.variants for part in form if isinstance(part, int))

    @property
    def packed_argument(self) -> int:
        """The number of the argument that stands for any number of words; 0 if there is none."""
        last = self.variants[0][-1]
        return -last if isinstance(last, int) and last < 0 else 0


def script(name: str, *argv: Part, keys: tuple[Part, ...] = ()) -> Variants:
    return _variants(name, b"%d" % (1 + len(keys)), KEY, *keys, *argv)


def unrepeatable(name: str, *argv: Part) -> Variants:
    """A script that must not run twice, as one that adds to a number. It has only ``EVAL``: an error that a
    proxy makes up after the server has executed one variant would be answered with the next one.
    """
    return script(name, *argv)[1:]


def script_of_any(name: str, *keys: Part) -> Variants:
    """A script with any number of keys and arguments: argument 2 is how many keys, argument 3 the rest."""
    return _variants(name, 2, KEY, *keys, -3)


def source_of(name: str) -> bytes:
    """The text of a script, for ``EVAL`` as a pipelined command."""
    return _code(f"{name}.lua")


def _variants(name: str, *words: Part) -> Variants:
    text = _code(f"{name}.lua")
    return _of_text(DERIVES_KEYS + text if b"is_apart(" in text else text, *words)


def _code(file: str) -> bytes:
    """A Lua file without comments and blank lines. ``-- include now.lua`` stands for that file's code."""
    lines = []
    for line in _read(str(_LUA / file)).splitlines():  # importlib.resources would take 10 ms to import
        if line.startswith(_INCLUDE):
            lines.append(_code(line.removeprefix(_INCLUDE).decode()))
        elif line and not line.lstrip().startswith(b"--"):
            lines.append(line)
    return b"\n".join(lines)


def _of_text(text: bytes, *words: Part) -> Variants:
    sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
    return (b"EVALSHA", sha, *words), (b"EVAL", text, *words)


_PUBLISH = b"redis.pcall('publish',"
_PUBLISH_TWICE = b"""\
local function publish(channel, message)
  local receivers = redis.pcall('publish', channel, message)
  if redis.acl_check_cmd and redis.acl_check_cmd('spublish', channel, message) then
    redis.pcall('spublish', channel, message)
  end
  return receivers
end
"""
_UNLESS_MOVING = b"\nif is_apart('redbolt_commit:', '') then return MOVING end\n"
_KEYS_FROM_ARGV = b"local KEYS = {KEYS[1]}\nfor i = 2, %b do KEYS[i] = table.remove(ARGV, 1) end\n"


def in_cluster(commands: Sequence[Command]) -> dict[int, Command]:
    """The commands that take the place of others in a cluster, by the index of those."""
    found: dict[int, Command] = {}
    for command in commands:
        if variants := _variants_in_cluster(command):
            found[command.index] = replace(command, index=len(commands) + len(found), variants=variants)
    for command in found.values():
        if command.undo >= 0:
            command.undo = found[command.undo].index
    return found


def _variants_in_cluster(command: Command) -> Variants:
    """The variants of a command for a cluster; none if they are the usual ones."""
    _, text, *words = command.variants[-1]
    if command.tries or not isinstance(text, bytes):
        return ()
    if command.writes and not command.deletes and b"is_apart(" in text:
        # The agent leaves a lease to the cluster's thread when a renewal gets ASK.
        return _of_text(text.replace(b"'TRYAGAIN ", b"'ASK "), *words)
    if _PUBLISH not in text:
        return ()
    key_count = words[0]
    if command.packed_argument:
        # A commit waits while its slot moves: the server would stop it halfway, at a key that it has deleted
        # and writes again.
        text = _code("same_server.lua") + _UNLESS_MOVING + text
    elif key_count != b"1":
        # A moving slot refuses a script unless all its declared keys exist, which a channel never does.
        text, words[0] = _KEYS_FROM_ARGV % key_count + text, b"1"
    # Redisson listens only to what is published in the slot of the channel (SPUBLISH, since Redis 7).
    variants = _of_text(_PUBLISH_TWICE + text.replace(_PUBLISH, b"publish("), *words)
    return variants[-len(command.variants) :]
