"""Where the keys of each known command are. A transaction needs them all to undo a command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

__all__ = ["OTHER_KEY_POSITIONS", "has_known_keys", "keys_of"]

_FIRST_ARGUMENT_COMMANDS: Final = frozenset(
    b"""
    APPEND ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN ARMGET
    ARMSET ARNEXT AROP ARRING ARSCAN ARSEEK ARSET BITCOUNT BITFIELD BITFIELD_RO BITPOS DECR DECRBY DELEX
    DELIFEQ DIGEST DUMP EXPIRE EXPIREAT EXPIRETIME GEOADD GEODIST GEOHASH GEOPOS GEORADIUS
    GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GET GETBIT GETDEL GETEX GETRANGE GETSET
    HDEL HEXISTS HEXPIRE HEXPIREAT HEXPIRETIME HGET HGETALL HGETDEL HGETEX HINCRBY HINCRBYFLOAT HKEYS HLEN
    HMGET HMSET HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL HRANDFIELD HSCAN HSET HSETEX HSETNX
    HSTRLEN HTTL HVALS INCR INCRBY INCRBYFLOAT INCREX LINDEX LINSERT LLEN LPOP LPOS LPUSH LPUSHX LRANGE
    LREM LSET LTRIM PERSIST PEXPIRE PEXPIREAT PEXPIRETIME PFADD PSETEX PTTL RESTORE RPOP RPUSH RPUSHX SADD
    SCARD SET SETBIT SETEX SETNX SETRANGE SISMEMBER SMEMBERS SMISMEMBER SORT SORT_RO SPOP SPUBLISH
    SRANDMEMBER SREM SSCAN STRLEN SUBSTR TTL TYPE XACK XACKDEL XADD XAUTOCLAIM XCFGSET XCLAIM XDEL XDELEX
    XLEN XNACK XPENDING XRANGE XREVRANGE XSETID XTRIM ZADD ZCARD ZCOUNT ZINCRBY ZLEXCOUNT ZMSCORE ZPOPMAX
    ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK
    ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE
    """.split()
)
"""Commands whose first argument is their only key, apart from that of a STORE option."""

OTHER_KEY_POSITIONS: Final[Mapping[bytes, tuple[int, int, int]]] = {
    **dict.fromkeys(
        b"DEL UNLINK EXISTS TOUCH MGET SINTER SUNION SDIFF PFCOUNT SINTERSTORE SUNIONSTORE SDIFFSTORE"
        b" PFMERGE".split(),
        (1, -1, 1),
    ),
    **dict.fromkeys((b"MSET", b"MSETNX"), (1, -1, 2)),
    **dict.fromkeys(
        b"RENAME RENAMENX COPY SMOVE LMOVE LMOVEM RPOPLPUSH ZMOVE ZMOVEMEMBER ZRANGESTORE LCS"
        b" GEOSEARCHSTORE".split(),
        (1, 2, 1),
    ),
    b"BITOP": (2, -1, 1),
    **dict.fromkeys((b"BLESS", b"MEMORY", b"OBJECT", b"XGROUP", b"XINFO"), (2, 2, 1)),
}
"""The key positions of all other known commands, as (first, last, step)."""

_STORE_COMMANDS: Final = frozenset((b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"))
"""Commands that may have another key after the option STORE."""


def has_known_keys(command: Sequence[bytes]) -> bool:
    """Return whether a command is in the tables of this module."""
    name = command[0].upper()
    return name in _FIRST_ARGUMENT_COMMANDS or name in OTHER_KEY_POSITIONS


def keys_of(command: Sequence[bytes]) -> list[bytes]:
    """Return the arguments of a command that are keys.

    For an unknown command, such as a module's, return the first argument. ``transaction_run.lua`` refuses
    such a command unless the server confirms that.
    """
    name = command[0].upper()
    first, last, step = OTHER_KEY_POSITIONS.get(name, (1, 1, 1))
    keys = list(command[first : len(command) if last < 0 else last + 1 : step])
    if name in _STORE_COMMANDS:
        keys += [key for argument, key in pairwise(command) if argument.upper() in (b"STORE", b"STOREDIST")]
    return keys
