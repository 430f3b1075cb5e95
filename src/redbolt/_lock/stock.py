"""The calls of a `Stock`, for threads and for tasks. ``stock.lua`` has its keys and its protocol."""

from __future__ import annotations

import itertools
import json
import re
import sys
from collections import defaultdict
from collections.abc import Generator, Mapping
from json.encoder import encode_basestring
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar, Union

from redbolt._base import process
from redbolt._base.arguments import Seconds, _encoded, milliseconds, seconds, whole
from redbolt._base.durations import duration
from redbolt._base.signatures import constructor_of
from redbolt._base.tokens import fresh_token
from redbolt._engine import is_of_slot
from redbolt._engine.drivers import Sender, Step
from redbolt._holders.labels import place_label
from redbolt._lock.script_base import ScriptBase
from redbolt._profile.keywords import EngineName
from redbolt._redis.commands import STOCK_AVAILABLE, STOCK_CANCEL, Command
from redbolt._redis.keys import related_key
from redbolt._redis.packing import MAX_PACKED, pack_arguments
from redbolt.errors import LockError, quoted
from redbolt.node import NodeLike

if TYPE_CHECKING:
    from uuid import UUID

__all__ = ["Article", "Call", "Locked", "Name", "StockBase", "duration_ms"]

Name: TypeAlias = Union[str, int, bytes, "UUID"]
"""An article, the id of an order, or a customer. ``7`` and ``"7"`` are the same."""
Article = TypeVar("Article", bound=Name)

_MOST_ARTICLES: Final = 1000
_MOST_QUANTITY: Final = 10**15  # numbers in Lua are exact up to 2**53
_MOST_IN_VOTE: Final = 10  # counts that fit into the text of a vote
_ARTICLE: Final = b"{article}"
_TAG: Final = re.compile(rb"[^{]*(\{[^}]+\})")

_numbers = itertools.count(1)
_idle_senders: defaultdict[int, list[bytes]] = defaultdict(list)
"""By the generation of the process. A sender has one receipt, which each of its calls overwrites."""


class Call(NamedTuple):
    """The checked arguments of a call. Those of the script are empty where there are none."""

    command: Command
    lines: list[tuple[bytes, bytes, Any]]  # each article, its quantity, and the article as it was given
    id: bytes
    cart: bytes
    customer: bytes
    limit: bytes
    ttl_ms: bytes


class Locked(Exception):
    """The call has to wait for the locks of its articles."""

    def __init__(self, call: Call) -> None:
        self.call = call


def _text(value: object, what: str) -> bytes:
    """A `Name` in UTF-8."""
    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    elif "uuid" in sys.modules and isinstance(value, sys.modules["uuid"].UUID):
        value = str(value)
    elif not isinstance(value, str):
        try:
            return b"%d" % whole(value, what)
        except TypeError:
            raise TypeError(f"{what} must be a str, an int or a UUID, not {type(value).__name__}") from None
    if not value:
        raise ValueError(f"{what} must not be empty")
    return _encoded(value, what)


def _quantity(value: object, what: str) -> bytes:
    number = whole(value, what)
    if not 0 < number <= _MOST_QUANTITY:
        raise ValueError(f"{what} must be from 1 to 10**15" + (f", not {number}" if number <= 0 else ""))
    return b"%d" % number


def _lines_of(cart: Mapping[Any, int]) -> list[tuple[bytes, bytes, Any]]:
    """The lines of a cart, in an order that is the same for equal carts."""
    if type(cart) is not dict and not isinstance(cart, Mapping):
        raise TypeError(f"cart must be a dict such as {{'chair': 2}}, not {type(cart).__name__}")
    if not 0 < len(cart) <= _MOST_ARTICLES:
        raise ValueError(f"a cart must have from 1 to {_MOST_ARTICLES} articles, not {len(cart)}")
    lines = {}
    for article, quantity in cart.items():
        name = _text(article, "an article")
        if name in lines:
            raise ValueError(f"article {quoted(name)} is in the cart twice")
        lines[name] = name, _quantity(quantity, "a quantity"), article
    return sorted(lines.values())


def duration_ms(value: Seconds | str, what: str) -> bytes:
    """A duration as the script takes it."""
    return b"%d" % milliseconds(duration(value, what), what)


class StockBase(ScriptBase):
    """The constructor of a stock, and its calls as steps."""

    @constructor_of("Stock")
    def __init__(
        self,
        client: NodeLike,
        prefix: str | bytes = "stock:",
        *,
        keep: Seconds | str = "24h",
        log: str | bytes | None = None,
        lock: str | bytes | None = None,
        blocking_timeout: Seconds | None = None,
        replicas: int = 0,
        replica_timeout: Seconds | None = None,
        replica_fsync: bool = False,
        node_timeout: Seconds | None = None,
        engine: EngineName | None = None,
    ) -> None:
        self._lock = self._lock_type(
            client,
            "*",
            30,
            prefix=prefix,
            node_timeout=node_timeout,
            engine=engine,
            replicas=replicas,
            replica_timeout=replica_timeout,
            replica_fsync=replica_fsync,
        )
        self._prefix = start = self._lock._key[:-1]
        self._keep_ms = duration_ms(keep, "keep")
        if blocking_timeout is not None:
            blocking_timeout = seconds(blocking_timeout, "blocking_timeout", zero=True)
        self._blocking_timeout = blocking_timeout
        self._log = None if log is None else _text(log, "log")
        self._lock_name = None if lock is None else _text(lock, "lock")
        self._check_names()
        own = related_key("redbolt_stock", start)
        self._receipts, self._orders, holds = own + b":receipt:", own + b":order:", own + b":holds"
        self._keys = holds, own + b":articles", own + b":bought", self._log or holds

    def _check_names(self) -> None:
        prefix, lock = self._prefix, self._lock_name
        tag = found[1] if (found := _TAG.match(prefix)) else b""
        if lock is not None:
            if re.search(rb"\{[^}]*\}", lock.replace(_ARTICLE, b"").replace(tag, b"")):
                raise ValueError(f"lock must name the article as {{article}}, and is {quoted(lock)}")
            if lock == prefix + _ARTICLE:
                raise ValueError(f"lock must not be the key of the count: write {quoted(b'lock:' + lock)}")
        if is_of_slot(self._lock._engine):
            if not tag:
                raise ValueError(
                    f"in a cluster, all keys of a stock must be in one slot, and its prefix {quoted(prefix)}"
                    " has no hash tag: begin it with one, as in '{shop}:stock:'"
                )
            for what, name in ("log", self._log), ("lock", lock):
                if name is not None and not ((found := _TAG.match(name)) and found[1] == tag):
                    raise ValueError(f"in a cluster, {what} must have the prefix's hash tag, {quoted(tag)}")

    def _call(
        self,
        command: Command,
        cart: Mapping[Any, int],
        id: Name | None,
        customer: Name | None = None,
        limit: int | None = None,
        ttl_ms: bytes = b"",
    ) -> Call:
        """Check the arguments of a call with a cart."""
        lines = _lines_of(cart)
        if limit is not None and customer is None:
            raise ValueError("limit needs customer=, who is limited")
        pairs = [b"%b:%b" % (encode_basestring(line[0].decode()).encode(), line[1]) for line in lines]
        return Call(
            command,
            lines,
            b"" if id is None and not ttl_ms else _text(id, "id"),
            b"{%b}" % b",".join(pairs),
            b"" if customer is None else _text(customer, "customer"),
            b"" if limit is None else _quantity(limit, "limit"),
            ttl_ms,
        )

    def _call_for(self, command: Command, id: Name, ttl_ms: bytes = b"") -> Call:
        """Check the arguments of a call for an order."""
        return Call(command, [], _text(id, "id"), b"", b"", b"", ttl_ms)

    def _steps(self, engine: Sender, call: Call) -> Generator[Step, Any, Any]:
        """Make a call. Returns the counts that it leaves; for a cancel, whether there were goods.

        Raises:
            Locked: nothing was changed, since the lock of an article is held.
        """
        command, lines, id, cart, customer, limit, ttl_ms = call
        changes = command is not STOCK_AVAILABLE
        keys = [self._orders + id, *self._keys]
        values = [self._keep_ms, id, cart, customer, limit, ttl_ms]
        for article, quantity, _ in lines:
            keys.append(self._prefix + article)
            values += article, quantity
        if self._lock_name is not None and changes:
            keys += self._lock_names(call)
        process.check_process()
        idle = _idle_senders[process.generation]
        try:
            sender = idle.pop()
        except IndexError:
            sender = fresh_token()
        try:
            packed = pack_arguments([*keys, b"%d" % next(_numbers), *values])
            if len(packed) > MAX_PACKED:
                raise ValueError(
                    f"a cart and its keys must have at most {MAX_PACKED} bytes: use shorter names"
                )
            is_long = len(lines) > _MOST_IN_VOTE or (command is STOCK_CANCEL and not lines)
            arguments = b"", b"%d" % (1 + len(keys)), packed
            answer = yield from self._ask(
                engine, command, self._receipts + sender, arguments, changes, is_long
            )
        finally:
            idle.append(sender)
        word, _, details = answer.partition(" ")
        if word == "DONE":
            if command is STOCK_CANCEL:
                return True
            return {line[2]: int(count) for line, count in zip(lines, details.split(), strict=True)}
        if word == "NONE":
            return False
        if word == "CART":
            return (yield from self._steps(engine, self._call(command, json.loads(details), id)))
        if word == "LOCKED":
            raise Locked(call)
        raise self._error(call, word, details, keys)

    def _lock_names(self, call: Call) -> list[bytes]:
        assert self._lock_name is not None
        return list({self._lock_name.replace(_ARTICLE, line[0]): None for line in call.lines})

    def _locks(self, call: Call) -> list[Any]:
        """The locks of the articles. The script knows their tokens by the label, and lets calls pass them."""
        own = self._lock
        options = {name: own._profile.given[name] for name in ("node_timeout", "engine")}
        locks = [self._lock_type(own._profile.nodes[0], name, **options) for name in self._lock_names(call)]
        for lock in locks:
            lock._token_label = place_label("redbolt.Stock")
        return locks

    def _error(self, call: Call, word: str, details: str, keys: list[bytes]) -> Exception:
        errors, key, order = self._lock._lock_errors, self._lock._key, quoted(call.id)
        error: LockError
        if word in ("SHORT", "LIMIT"):
            counts = zip(call.lines, map(int, details.split()), strict=True)
            short = {line[2]: -count for line, count in counts if count < 0}
            listed = [f"{lack} of {article!r}" for article, lack in itertools.islice(short.items(), 5)]
            goods = ", ".join(listed) + ", ..." * (len(short) > 5)
            if word == "SHORT":
                error = errors.OutOfStock(f"out of stock: the cart lacks {goods}", key)
            else:
                who, most = quoted(call.customer), int(call.limit)
                error = errors.OverLimit(f"customer {who} would exceed the limit of {most} by {goods}", key)
            error.short = short
        elif word == "ENDED":
            what = {"expired": "has expired", "cancelled": "was cancelled"}.get(details, "is not known")
            error = errors.OrderEnded(f"order {order} {what}: reserve its goods under a new id", key)
            error.state = details
        elif word == "OTHER":
            message = f"id {order} is that of another call, cart or customer ({details}): use a new id"
            error = errors.OrderMismatch(message, key)
        elif word == "FULL":
            return ValueError(f"the count of {call.lines[int(details) - 1][2]!r} would exceed 4.5 * 10**15")
        elif word == "BAD":
            name, kind = keys[int(details) - 2], "a stream" if details == "6" else "a count"
            error = errors.SetupError(f"key {quoted(name)} does not hold {kind}. Nothing was changed", name)
        else:
            error = errors.OutcomeUnknown(f"{quoted(key)} may be changed in part: {details or word}", key)
        return error
