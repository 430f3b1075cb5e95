"""The commands of a transaction: which are permitted, their keys, and their replies."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final, TypeAlias

from redbolt.errors import quoted

__all__ = [
    "ASSIGN", "DELETE", "GET", "HGET", "MAX_BYTES", "MAX_KEYS", "SISMEMBER", "TYPE", "Data", "Item", "Reply",
    "Words", "assignments", "changed_keys", "check_command", "keys_of", "results_of", "types_of",
]  # fmt: skip

MAX_KEYS: Final = 1_000
"""Most keys of one transaction."""
MAX_BYTES: Final = 200_000
"""Most bytes that one transaction reads, and most that it writes, keys included."""
ASSIGN: Final = b"="
"""The command of RUN_AND_COMMIT that sets a string."""
DELETE: Final = b"-"
"""The command of RUN_AND_COMMIT that deletes a key."""

GET: Final = b"GET"
HGET: Final = b"HGET"
SISMEMBER: Final = b"SISMEMBER"
TYPE: Final = b"TYPE"

Words: TypeAlias = tuple[bytes, ...]
"""A command and its arguments."""
Item: TypeAlias = Words
"""A value that a transaction can read, as the command that reads it: GET, HGET, SISMEMBER or TYPE."""
Data: TypeAlias = dict[Item, bytes | None]
"""Values on the server."""
Reply: TypeAlias = "bytes | int | list[Reply] | None"
"""The reply to a command of `Transaction.run`."""

_REFUSED: Final = frozenset(
    b"AUTH BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN CLIENT CONFIG DISCARD EVAL EVALSHA"
    b" EVAL_RO EVALSHA_RO EXEC FCALL FCALL_RO FLUSHALL FLUSHDB FUNCTION HELLO MIGRATE MONITOR MOVE MULTI"
    b" PSUBSCRIBE PUBLISH RESET SCRIPT SELECT SHUTDOWN SSUBSCRIBE SUBSCRIBE SWAPDB UNWATCH WAIT WAITAOF"
    b" WATCH".split()
)
_NUMBERED: Final = frozenset(
    b"LMPOP MSETEX SINTERCARD ZDIFF ZDIFFSTORE ZINTER ZINTERCARD ZINTERSTORE ZMPOP"
    b" XREAD XREADGROUP ZUNION ZUNIONSTORE".split()
)


def check_command(words: Sequence[bytes]) -> None:
    """Raise ValueError if a command cannot be part of a transaction."""
    name = words[0].upper() if words else b""
    if name in _REFUSED or name in (b"", ASSIGN, DELETE):
        raise ValueError(f"{quoted(name)} cannot be part of a transaction: it is not a data command")
    if name in _NUMBERED:
        raise ValueError(f"{quoted(name)} cannot be part of a transaction: its keys are not at a fixed place")
    if len(words) < 2:
        raise ValueError(f"{quoted(name)} needs a key: tx.run({quoted(name)}, key, ...)")
    if len(words) > MAX_KEYS:
        raise ValueError(f"a command of a transaction has at most {MAX_KEYS} words, not {len(words)}")


def assignments(writes: Mapping[bytes, bytes | None]) -> list[tuple[bytes, ...]]:
    """The commands of RUN_AND_COMMIT that write these values."""
    return [(DELETE, key) if value is None else (ASSIGN, key, value) for key, value in writes.items()]


_KEYS: Final[Mapping[bytes, tuple[int, int, int]]] = {
    **dict.fromkeys(
        b"DEL UNLINK EXISTS TOUCH MGET SINTER SUNION SDIFF PFCOUNT SINTERSTORE SUNIONSTORE SDIFFSTORE"
        b" PFMERGE".split(),
        (1, -1, 1),
    ),
    **dict.fromkeys((b"MSET", b"MSETNX"), (1, -1, 2)),
    **dict.fromkeys(
        b"RENAME RENAMENX COPY SMOVE LMOVE RPOPLPUSH ZRANGESTORE LCS GEOSEARCHSTORE".split(), (1, 2, 1)
    ),
    b"BITOP": (2, -1, 1),
    **dict.fromkeys((b"MEMORY", b"OBJECT", b"XGROUP", b"XINFO"), (2, 2, 1)),
}
"""The first and the last argument that is a key, and the step between them. Other commands have one key,
their first argument.
"""
_STORES: Final = frozenset((b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"))
"""Commands that may have another key behind the word STORE."""


def keys_of(command: Sequence[bytes]) -> list[bytes]:
    """The keys of a command."""
    name = command[0].upper()
    first, last, step = _KEYS.get(name, (1, 1, 1))
    keys = list(command[first : len(command) if last < 0 else last + 1 : step])
    if name in _STORES:
        keys += [key for word, key in pairwise(command) if word.upper() in (b"STORE", b"STOREDIST")]
    return keys


_EXPIRES: Final = frozenset(b"EXPIRE EXPIREAT PEXPIRE PEXPIREAT".split())
_LEAVE_VALUES: Final = frozenset(
    b"BITCOUNT BITFIELD_RO BITPOS DUMP EXISTS EXPIRETIME GET GETBIT GETRANGE HEXISTS HGET HGETALL HKEYS"
    b" HLEN HMGET HRANDFIELD HSTRLEN HVALS LCS MEMORY MGET OBJECT PERSIST PEXPIRETIME PFCOUNT PTTL SCARD"
    b" SDIFF SINTER SISMEMBER SMEMBERS SMISMEMBER SRANDMEMBER STRLEN SUBSTR SUNION TOUCH TTL TYPE".split()
)


def changed_keys(command: Words) -> list[bytes]:
    """The keys whose values a command may change."""
    name = command[0].upper()
    if name in _LEAVE_VALUES or (name in _EXPIRES and _expires_later(name, command)):
        return []
    if name == b"GETEX" and (len(command) < 4 or _expires_later(command[2].upper(), command[1:])):
        return []
    keys = keys_of(command)
    if name == b"COPY":
        return keys[1:]
    return keys[:1] if name in (b"BITOP", b"PFMERGE") or name.endswith(b"STORE") else keys


def _expires_later(name: bytes, command: Words) -> bool:
    """Whether a command of `_EXPIRES`, or such an option of GETEX, leaves its key in place for now."""
    now = time.time() * (1000 if name.startswith(b"P") else 1) if name.endswith(b"AT") else 0
    return len(command) > 2 and command[2].isdigit() and float(command[2]) > now


_ANY_TYPE: Final = b"*"
_DELETES: Final = (DELETE, b"DEL", b"UNLINK")
_TYPES: Final = {
    name: letter
    for letter, names in {
        b"c": b"= DECR DECRBY GET GETDEL INCR INCRBY INCRBYFLOAT PFADD PSETEX SET SETEX SETNX STRLEN",
        b"h": b"HDEL HEXISTS HGET HGETALL HINCRBY HINCRBYFLOAT HLEN HMGET HMSET HSET HSETNX",
        b"l": b"LLEN LPOP LPUSH LPUSHX LRANGE LREM LTRIM RPOP RPUSH RPUSHX",
        b"s": b"SADD SCARD SISMEMBER SPOP SREM",
        b"z": b"ZADD ZCARD ZINCRBY ZPOPMAX ZPOPMIN ZRANK ZREM ZREMRANGEBYRANK ZREMRANGEBYSCORE ZSCORE",
        b"x": b"XADD XLEN",
        _ANY_TYPE: b"- DEL EXISTS EXPIRE EXPIREAT PERSIST PEXPIRE PEXPIREAT PTTL TTL UNLINK",
    }.items()
    for name in names.split()
}
"""The commands that ``transaction_rehearse.lua`` can rehearse, and its letter for the type of their key."""


def types_of(commands: Sequence[Words]) -> bytes:
    """For each key in order, the letter for the type that it must have before the commands run. Empty if a
    rehearsal cannot tell whether they succeed.
    """
    types: dict[bytes, bytes] = {}
    deleted: set[bytes] = set()  # from then on, the scratch key is just like the real one
    for command in commands:
        name, key = command[0].upper(), command[1]
        letter = _TYPES.get(name)
        if letter is None or (name in _KEYS and len(command) > 2) or _depends_on_content(name, command):
            return b""
        known = types.setdefault(key, letter)
        if name in _DELETES:
            deleted.add(key)
        elif letter not in (known, _ANY_TYPE) and key not in deleted:
            return b""
    return b"".join(types.values())


def _depends_on_content(name: bytes, command: Words) -> bool:
    """Whether a command of `_TYPES`, or a later one, may fail because of what the scratch key lacks."""
    if name in _EXPIRES:  # with NX, XX, GT or LT, the time to live decides whether the key is deleted
        return len(command) > 3 and not _expires_later(name, command)
    if name == b"XADD":  # an id of one's own must be above the last one
        rest = command[2:]
        if rest and rest[0].upper() in (b"MAXLEN", b"MINID"):
            rest = rest[3:] if rest[1:2] in ((b"~",), (b"=",)) else rest[2:]
        return rest[:1] != (b"*",)
    # Infinities of both signs have no sum.
    return name in (b"ZADD", b"ZINCRBY") and any(
        word.lower().lstrip(b"+-") in (b"inf", b"infinity") for word in command[2:]
    )


def results_of(receipt: bytes, commands: Sequence[tuple[bytes, ...]]) -> list[Reply]:
    """The replies to those commands that were given to `Transaction.run`, from the receipt."""
    results: list[Reply] = []
    at = receipt.index(b"\n") + 1
    for command in commands:
        reply, at = _decoded(receipt, at)
        if command[0] not in (ASSIGN, DELETE):
            results.append(reply)
    return results


def _decoded(text: bytes, at: int) -> tuple[Reply, int]:
    """One reply, as ``transaction_run.lua`` writes it, and where the next one begins."""
    kind = text[at : at + 1]
    if kind == b"_":
        return None, at + 1
    end = text.index(b"\n", at)
    number = int(text[at + 1 : end])
    at = end + 1
    if kind == b":":
        return number, at
    if kind == b"*":
        replies = []
        for _ in range(number):
            reply, at = _decoded(text, at)
            replies.append(reply)
        return replies, at
    return text[at : at + number], at + number
