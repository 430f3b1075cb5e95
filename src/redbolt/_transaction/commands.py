"""What a transaction sends: the arguments of its commits, the keys of commands, and their replies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final, TypeAlias

from redbolt.errors import quoted

__all__ = [
    "ASSIGN", "DELETE", "MAX_BYTES", "MAX_KEYS", "Reply", "assignments", "check_command", "commit_words",
    "keys_of", "results_of",
]  # fmt: skip

MAX_KEYS: Final = 1_000
"""Most keys of one transaction."""
MAX_BYTES: Final = 200_000
"""Most bytes that one transaction reads, and most that it writes, keys included."""
ASSIGN: Final = b"="
"""The command of RUN_AND_COMMIT that sets a string."""
DELETE: Final = b"-"
"""The command of RUN_AND_COMMIT that deletes a key."""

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
    if name in _REFUSED or not name:
        raise ValueError(f"{quoted(name)} cannot be part of a transaction: it is no command on data")
    if name in _NUMBERED:
        raise ValueError(f"{quoted(name)} cannot be part of a transaction: its keys are not at a fixed place")
    if len(words) < 2:
        raise ValueError(f"{quoted(name)} needs a key: tx.run({quoted(name)}, key, ...)")
    if len(words) > MAX_KEYS:
        raise ValueError(f"a command of a transaction has at most {MAX_KEYS} words, not {len(words)}")


def assignments(writes: Mapping[bytes, bytes | None]) -> list[tuple[bytes, ...]]:
    """The commands of RUN_AND_COMMIT that write these values."""
    return [(DELETE, key) if value is None else (ASSIGN, key, value) for key, value in writes.items()]


def commit_words(
    receipt: bytes,
    data: Mapping[bytes, bytes | None],
    writes: Mapping[bytes, bytes | None],
    head: Sequence[bytes],
) -> list[bytes]:
    """The keys of ``transaction_commit.lua`` behind the first, and its arguments: ``head`` and the values."""
    new = [key for key, value in writes.items() if value is not None and data.get(key) is None]
    old = [key for key, value in writes.items() if value is not None and data.get(key) is not None]
    gone = [key for key, value in writes.items() if value is None]
    values = [writes[key] or b"" for key in (*new, *old)]
    return [receipt, *new, *old, *gone, *head, b"%d" % len(values), b"%d" % len(new), *values]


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
