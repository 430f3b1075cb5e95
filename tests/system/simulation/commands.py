"""The commands on keys that a simulated server knows, for clients and for scripts."""

from __future__ import annotations

import pickle
from functools import cache
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from .sockets import Socket
    from .world import Server

__all__ = ["NEVER_MS", "Commands", "ErrorReply", "Reply", "encode_reply"]

NEVER_MS: Final = 1 << 62
"""The expiry time of a key without a TTL."""
_EPOCH: Final = 1_700_000_000  # realistic, because the queue script recognizes deadlines by their length
_TYPES: Final = {type(None): "none", bytes: "string", dict: "hash", set: "set", list: "list"}


class ErrorReply(Exception):
    """An error reply."""


type Reply = bytes | int | str | ErrorReply | list[Reply] | None
"""A reply of the simulated server. A `str` stands for a RESP status reply."""


def encode_reply(reply: Reply, is_resp3: bool) -> bytes:
    """Encode a reply in RESP."""
    if reply is None:
        return b"_\r\n" if is_resp3 else b"$-1\r\n"
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(encode_reply(part, is_resp3) for part in reply)
    return f"{'+' if isinstance(reply, str) else '-'}{reply}\r\n".encode()


def _sum(value: bytes, amount: bytes) -> int:
    try:
        return int(value or 0) + int(amount)
    except ValueError:
        raise ErrorReply("ERR value is not an integer or out of range") from None


@cache
def _method_name(command: bytes) -> str:
    return f"do_{command.decode().lower()}"


class Commands:
    """Executes what a client has sent at ``sent_ns``. Each command is a method ``do_<name>``."""

    def __init__(self, server: Server, peer: Socket | None = None, sent_ns: int = 0) -> None:
        self.server, self.peer, self.sent_ns = server, peer, sent_ns

    def knows(self, name: bytes) -> bool:
        return hasattr(self, _method_name(name))

    def __call__(self, name: bytes, *arguments: bytes) -> Any:
        try:
            return getattr(self, _method_name(name))(*arguments)
        except ErrorReply as failure:
            return failure

    def _read(self, key: bytes) -> Any:
        if self.peer is not None and self.peer.tracks:
            self.server.track(self.peer, key)
        return self.server.get(key)

    def _value(self, key: bytes, value_type: type) -> Any:
        """The value of a key of this type; an empty one if there is no such key."""
        value = self.server.get(key)
        if value is not None and not isinstance(value, value_type):
            raise ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
        return value or value_type()

    def _change(self, key: bytes, value: Any) -> None:
        """Write a value, and keep the time to live."""
        end_ms = NEVER_MS if self.server.get(key) is None else self.server.keys[key][1]
        self.server.store(self.peer, key, value, end_ms)

    def _replace(self, key: bytes, value: Any, ttl_ms: int) -> None:
        self.server.store(self.peer, key, value, self.server.clock_ms() + ttl_ms if ttl_ms else NEVER_MS)

    # ---- any key ----

    def do_info(self, section: bytes) -> Reply:
        return b"role:master\r\nconnected_slaves:0\r\n"

    def do_exists(self, *keys: bytes) -> Reply:
        return sum(self._read(key) is not None for key in keys)

    def do_type(self, key: bytes) -> Reply:
        return _TYPES[type(self._read(key))]

    def do_pttl(self, key: bytes) -> Reply:
        if self._read(key) is None:
            return -2
        end_ms = self.server.keys[key][1]
        return -1 if end_ms == NEVER_MS else end_ms - self.server.clock_ms()

    def do_pexpire(self, key: bytes, ttl_ms: bytes) -> Reply:
        if not ttl_ms:
            return ErrorReply("ERR value is not an integer or out of range")
        value = self.server.get(key)
        if isinstance(value, bytes):
            self.server.on_write(self.peer, value, self.sent_ns)
        self._replace(key, value if int(ttl_ms) > 0 else None, int(ttl_ms))
        return int(value is not None)

    def do_del(self, *keys: bytes) -> Reply:
        found = [key for key in keys if self.server.get(key) is not None]
        for key in found:
            self.server.note_delete(self.peer, key, self.sent_ns)
            self.server.store(self.peer, key, None)
        return len(found)

    def do_dump(self, key: bytes) -> Reply:
        value = self.server.get(key)
        return None if value is None else pickle.dumps(value)

    def do_restore(self, key: bytes, ttl_ms: bytes, dump: bytes, *options: bytes) -> Reply:
        self._replace(key, pickle.loads(dump), int(ttl_ms))
        return "OK"

    # ---- strings ----

    def do_get(self, key: bytes) -> Reply:
        return None if self.server.get(key) is None else self._value(key, bytes)

    def do_getrange(self, key: bytes, first: bytes, last: bytes) -> Reply:
        return (self._read(key) or b"")[int(first) : int(last) + 1]

    def do_set(self, key: bytes, value: bytes, *options: bytes) -> Reply:
        server, old = self.server, self.server.get(key)
        options = tuple(
            argument.upper() if argument in (b"nx", b"px", b"keepttl") else argument for argument in options
        )
        if b"NX" in options and old is not None:
            return "OK" if server.grants_same_token and old == value else None
        if b"IFEQ" in options and not server.native:
            raise ErrorReply("ERR syntax error")
        if b"IFEQ" in options and old != options[options.index(b"IFEQ") + 1]:
            return None
        server.on_write(self.peer, value, self.sent_ns)
        if b"KEEPTTL" in options:
            self._change(key, value)
        else:
            self._replace(key, value, int(options[options.index(b"PX") + 1]) if b"PX" in options else 0)
        return "OK"

    def do_delifeq(self, key: bytes, value: bytes) -> Reply:
        if not self.server.native:
            raise ErrorReply("ERR unknown command")
        return self.do_del(key) if self.server.get(key) == value else 0

    def do_append(self, key: bytes, more: bytes) -> Reply:
        value = self._value(key, bytes) + more
        self._change(key, value)
        return len(value)

    def do_incrby(self, key: bytes, amount: bytes = b"1") -> Reply:
        number = _sum(self._value(key, bytes), amount)
        self._change(key, b"%d" % number)
        return number

    do_incr = do_incrby

    def do_decr(self, key: bytes) -> Reply:
        return self.do_incrby(key, b"-1")

    # ---- hashes and sets ----

    def do_hget(self, key: bytes, field: bytes) -> Reply:
        return self._value(key, dict).get(field)

    def do_hset(self, key: bytes, *arguments: bytes) -> Reply:
        old = self._value(key, dict)
        new = old | dict(zip(arguments[::2], arguments[1::2], strict=True))
        self._change(key, new)
        return len(new) - len(old)

    def do_hdel(self, key: bytes, field: bytes) -> Reply:
        rest = dict(self._value(key, dict))
        if rest.pop(field, None) is None:
            return 0
        if not rest:
            self.server.note_delete(self.peer, key, self.sent_ns)
        self._change(key, rest or None)
        return 1

    def do_hexists(self, key: bytes, field: bytes) -> Reply:
        return int(field in self._value(key, dict))

    def do_hlen(self, key: bytes) -> Reply:
        return len(self._value(key, dict))

    def do_hkeys(self, key: bytes) -> Reply:
        return list(self._value(key, dict))

    def do_hgetall(self, key: bytes) -> Reply:
        return [argument for pair in self._value(key, dict).items() for argument in pair]

    def do_hincrby(self, key: bytes, field: bytes, amount: bytes) -> Reply:
        number = _sum(self._value(key, dict).get(field, b""), amount)
        self.do_hset(key, field, b"%d" % number)
        return number

    def do_sismember(self, key: bytes, member: bytes) -> Reply:
        return int(member in self._value(key, set))

    def do_sadd(self, key: bytes, member: bytes) -> Reply:
        old = self._value(key, set)
        self._change(key, old | {member})
        return int(member not in old)

    # ---- lists ----

    def do_rpush(self, key: bytes, item: bytes) -> Reply:
        items = [*self._value(key, list), item]
        self._change(key, items)
        return len(items)

    def do_lindex(self, key: bytes, index: bytes) -> Reply:
        return next(iter(self.do_lrange(key, index, index)), None)

    def do_lrange(self, key: bytes, first: bytes, last: bytes) -> list[Reply]:
        return self._value(key, list)[int(first) : int(last) + 1 or None]

    def do_lpop(self, key: bytes) -> Reply:
        first, *rest = self._value(key, list) or [None]
        self._change(key, rest or None)
        return first

    def do_lrem(self, key: bytes, count: bytes, item: bytes) -> Reply:
        assert count == b"1"
        items = list(self._value(key, list))
        if item not in items:
            return 0
        items.remove(item)
        self._change(key, items or None)
        return 1

    # ---- sorted sets, kept as hashes of scores ----

    def _ranked(self, key: bytes) -> list[Any]:
        scores = self._value(key, dict)
        return sorted(scores, key=lambda member: (float(scores[member]), member))

    def _between(self, key: bytes, min_score: bytes, max_score: bytes) -> list[bytes]:
        scores = self._value(key, dict)
        return [
            member for member, score in scores.items() if float(min_score) <= float(score) <= float(max_score)
        ]

    def do_zadd(self, key: bytes, *arguments: bytes) -> Reply:
        options = list(takewhile((b"NX", b"XX", b"CH").__contains__, arguments))
        old = self._value(key, dict)
        pairs = arguments[len(options) :]
        scores = {
            member: score
            for score, member in zip(pairs[::2], pairs[1::2], strict=True)
            if (b"NX" if member in old else b"XX") not in options
        }
        if scores:
            self._change(key, old | scores)
        return len(scores.items() - old.items() if b"CH" in options else scores.keys() - old.keys())

    do_zrem = do_hdel
    do_zscore = do_hget
    do_zcard = do_hlen

    def do_bzpopmin(self, key: bytes, seconds: bytes) -> Reply:
        """Pop without blocking: `Server` has already done the waiting."""
        for member in self._ranked(key)[:1]:
            score = self.do_zscore(key, member)
            self.do_zrem(key, member)
            return [key, member, score]
        return None

    def do_zcount(self, key: bytes, min_score: bytes, max_score: bytes) -> Reply:
        return len(self._between(key, min_score, max_score))

    def do_zremrangebyscore(self, key: bytes, min_score: bytes, max_score: bytes) -> Reply:
        members = self._between(key, min_score, max_score)
        for member in members:
            self.do_zrem(key, member)
        return len(members)

    def do_zrank(self, key: bytes, member: bytes) -> Reply:
        members = self._ranked(key)
        return members.index(member) if member in members else None

    def do_zrange(self, key: bytes, first: bytes, last: bytes, *options: bytes) -> Reply:
        members = self._ranked(key)[int(first) : int(last) + 1 or None]
        if b"WITHSCORES" not in options:
            return members
        return [argument for member in members for argument in (member, self.do_zscore(key, member))]

    # ---- without a key ----

    def do_time(self) -> Reply:
        seconds, micros = divmod(int(self.server.world.now * self.server.rate) // 1000, 10**6)
        return [b"%d" % (_EPOCH + seconds), b"%d" % micros]

    def do_publish(self, channel: bytes, message: bytes) -> Reply:
        return self.server.publish(channel, message)
