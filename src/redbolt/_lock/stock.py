"""The calls of a `Stock`, for threads and for tasks. ``stock_names.lua`` lists what they send."""

from __future__ import annotations

import itertools
import json
import re
from collections import defaultdict
from collections.abc import Generator, Mapping
from functools import lru_cache
from json.encoder import encode_basestring
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, Unpack
from uuid import UUID

from redbolt._base import process
from redbolt._base.arguments import Seconds, _encoded, milliseconds, whole
from redbolt._base.connected import prefix_for
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._base.tokens import fresh_token
from redbolt._engine import is_of_slot
from redbolt._engine.drivers import Sender, Step
from redbolt._holders.labels import place_label
from redbolt._lock.base import LockBase
from redbolt._lock.script_base import ScriptBase
from redbolt._profile.keywords import StockLockKeywords
from redbolt._redis.commands import STOCK_AVAILABLE, STOCK_CANCEL, Command
from redbolt._redis.keys import related_key
from redbolt._redis.packing import MAX_PACKED, pack_arguments
from redbolt.errors import LockError, quoted
from redbolt.node import NodeLike

__all__ = ["NO_GOODS", "Article", "Locked", "Name", "StockBase"]

Name: TypeAlias = str | int | bytes | UUID
"""An article, the id of an order, or a customer. ``7`` and ``"7"`` are the same."""
Article = TypeVar("Article", bound=Name)

_MOST_ARTICLES: Final = 1000
_MOST_QUANTITY: Final = 10**15  # numbers in Lua are exact up to 2**53
_LONGEST_NAME: Final = 4096
_MOST_IN_VOTE: Final = 10  # counts that fit into the text of a vote
_LAST: Final = b"%b$%d\r\n%b\r\n$%d\r\n%b\r\n$15\r\n%015d\r\n"  # packs the id, customer and number
_ARTICLE: Final = b"{article}"
_TAG: Final = re.compile(rb"[^{]*(\{[^}]+\})")

_NO_TTL: Final = object()
NO_GOODS: Final[Mapping[Any, int]] = {}
"""The cart of a call for an order."""

_numbers = itertools.count(1)
_idle_senders: defaultdict[int, list[bytes]] = defaultdict(list)
"""By the generation of the process. A sender has one receipt, which each of its calls overwrites."""


class Cart(NamedTuple):
    """The checked arguments that the calls for a hot article have in common."""

    articles: tuple[Any, ...]  # as they were given, in the order of the script
    keys: tuple[bytes, ...]  # those of the script, from the third on
    locks: tuple[bytes, ...]
    key_count: bytes
    packed: bytes  # these keys and the arguments, except the last three


class Locked(Exception):
    """A call has to wait for the locks with the names in ``args``."""


def _text(value: object, what: str) -> bytes:
    """A `Name` in UTF-8."""
    if type(value) is str and 0 < len(value) <= _LONGEST_NAME and value.isascii():
        return value.encode()
    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    elif isinstance(value, UUID):
        value = str(value)
    elif not isinstance(value, str):
        try:
            return b"%d" % whole(value, what)
        except TypeError:
            raise TypeError(f"{what} must be a str, an int or a UUID, not {type(value).__name__}") from None
    if not 0 < len(encoded := _encoded(value, what)) <= _LONGEST_NAME:
        raise ValueError(f"{what} must not be empty, nor longer than {_LONGEST_NAME} bytes")
    return encoded


def _quantity(value: object, what: str) -> bytes:
    number = whole(value, what)
    if not 0 < number <= _MOST_QUANTITY:
        raise ValueError(f"{what} must be from 1 to 10**15" + (f", not {number}" if number <= 0 else ""))
    return b"%d" % number


def _checked(settings: tuple[Any, ...], limit: int | None, ttl: Any, *goods: Any) -> Cart:
    """Check and pack the articles and then the quantities of ``goods``. Equal carts get the same order."""
    prefix, lock, keep_ms, *keys = settings
    lines = {}
    for article, quantity in zip(goods, goods[len(goods) // 2 :], strict=False):
        name = _text(article, "an article")
        if name in lines:
            raise ValueError(f"article {quoted(name)} is in the cart twice")
        lines[name] = article, _quantity(quantity, "a quantity")
    names = sorted(lines)
    locks = dict.fromkeys(lock.replace(_ARTICLE, name) for name in names) if lock else {}
    keys += [prefix + name for name in names] + list(locks)
    pairs = [b"%b:%b" % (encode_basestring(name.decode()).encode(), lines[name][1]) for name in names]
    values = [
        keep_ms,
        b"{%b}" % b",".join(pairs),
        b"" if limit is None else _quantity(limit, "limit"),
        b"" if ttl is _NO_TTL else b"%d" % milliseconds(ttl, "ttl"),
        *[word for name in names for word in (name, lines[name][1])],
    ]
    packed = pack_arguments([*keys, *values], more=3)
    if len(packed) > MAX_PACKED - 2 * _LONGEST_NAME - 100:
        raise ValueError("the names in this cart are too long: with their keys they must fit into 240 KB")
    articles = tuple(lines[name][0] for name in names)
    return Cart(articles, tuple(keys), tuple(locks), b"%d" % (2 + len(keys)), packed)


_checked_before = lru_cache(maxsize=1024, typed=True)(_checked)


def _check_names(prefix: bytes, log: bytes | None, lock: bytes | None, in_cluster: bool) -> None:
    tag = found[1] if (found := _TAG.match(prefix)) else b""
    if lock and re.search(rb"\{[^}]*\}", lock.replace(_ARTICLE, b"").replace(tag, b"")):
        raise ValueError(f"lock must name the article as {{article}}, and is {quoted(lock)}")
    if lock == prefix + _ARTICLE:
        raise ValueError("lock must not be the key of the count: write 'lock:{article}', for example")
    for name in (prefix, log or prefix, lock or prefix) if in_cluster else ():
        if not ((found := _TAG.match(name)) and found[1] == tag):
            raise ValueError("in a cluster, prefix, log and lock need the same hash tag, such as '{shop}:'")


class StockBase(ScriptBase):
    """The constructor of a stock, and its calls as steps."""

    @constructor_of("Stock")
    @lists_options(LockBase)
    def __init__(
        self,
        client: NodeLike,
        prefix: str | bytes = "stock:",
        *,
        keep: Seconds = "24h",
        log: str | bytes | None = None,
        lock: str | bytes | None = None,
        **options: Unpack[StockLockKeywords],
    ) -> None:
        common = _encoded(prefix_for(client, ""), "prefix")
        start = common + _encoded(prefix, "prefix")
        super().__init__(client, "*", StockLockKeywords, options, prefix=start)
        log = None if log is None else common + _text(log, "log")
        lock = None if lock is None else common + _text(lock, "lock")
        _check_names(start, log, lock, is_of_slot(self._lock._engine))
        own = related_key("redbolt_stock", start)
        self._receipts, self._orders, holds = own + b":receipt:", own + b":order:", own + b":holds"
        keys = holds, own + b":articles", own + b":bought", log or holds
        self._settings = start, lock, b"%d" % milliseconds(keep, "keep"), *keys

    def _steps(
        self,
        engine: Sender,
        command: Command,
        cart: Mapping[Any, int],
        id: Name | None,
        customer: Name | None = None,
        limit: int | None = None,
        ttl: object = _NO_TTL,
    ) -> Generator[Step, Any, dict[Any, int]]:
        """Make a call. Returns the counts that it leaves, or none if it has changed none.

        Raises:
            Locked: nothing was changed, since the lock of an article is held.
        """
        if type(cart) is not dict and not isinstance(cart, Mapping):
            raise TypeError(f"cart must be a dict such as {{'chair': 2}}, not {type(cart).__name__}")
        if not 0 < (size := len(cart)) <= _MOST_ARTICLES and cart is not NO_GOODS:
            raise ValueError(f"a cart must have from 1 to {_MOST_ARTICLES} articles, not {size}")
        if limit is not None and customer is None:
            raise ValueError("limit needs customer=, who is limited")
        order = b"" if id is None and size and ttl is _NO_TTL else _text(id, "id")
        buyer = b"" if customer is None else _text(customer, "customer")
        is_long = size > _MOST_IN_VOTE or (command is STOCK_CANCEL and not size)
        goods = (_checked if is_long else _checked_before)(self._settings, limit, ttl, *cart, *cart.values())
        process.check_process()
        idle = _idle_senders[process.generation]
        try:
            sender = idle.pop()
        except IndexError:
            sender = fresh_token()
        try:
            packed = _LAST % (goods.packed, len(order), order, len(buyer), buyer, next(_numbers))
            arguments = self._orders + order, goods.key_count, packed
            changes = command is not STOCK_AVAILABLE
            answer = yield from self._ask(
                engine, command, self._receipts + sender, arguments, changes, is_long
            )
        finally:
            idle.append(sender)
        word, _, details = answer.partition(" ")
        if word == "DONE":
            return dict(zip(goods.articles, map(int, details.split()), strict=False))
        if word == "CART":
            return (yield from self._steps(engine, command, json.loads(details), id))
        if word == "LOCKED":
            raise Locked(*goods.locks)
        raise self._error(word, details, goods, quoted(order), quoted(buyer))

    def _locks(self, names: tuple[bytes, ...]) -> list[Any]:
        """The locks of some articles. The script knows their tokens by the label, and passes them."""
        own = self._lock
        options = {name: own._profile.given[name] for name in ("node_timeout", "engine")}
        locks = [self._lock_type(own._profile.nodes[0], name, **options) for name in names]
        for lock in locks:
            lock._token_label = place_label("redbolt.Stock")
        return locks

    def _error(self, word: str, details: str, cart: Cart, order: str, customer: str) -> Exception:
        errors, key = self._lock._lock_errors, self._lock._key
        error: LockError
        if word in ("SHORT", "LIMIT"):
            counts = zip(cart.articles, map(int, details.split()), strict=True)
            short = {article: -count for article, count in counts if count < 0}
            listed = [f"{lack} of {article!r}" for article, lack in itertools.islice(short.items(), 5)]
            goods = ", ".join(listed) + ", ..." * (len(short) > 5)
            error = errors.OutOfStock(f"out of stock: the cart lacks {goods}", key)
            if word == "LIMIT":
                error = errors.OverLimit(f"customer {customer} would exceed the limit by {goods}", key)
            error.short = short
        elif word == "ENDED":
            what = {"expired": "has expired", "cancelled": "was cancelled"}.get(details, "is not known")
            error = errors.OrderEnded(f"order {order} {what}: reserve its goods under a new id", key)
            error.state = details
        elif word == "OTHER":
            message = f"id {order} is that of another call, cart or customer ({details}): use a new id"
            error = errors.OrderMismatch(message, key)
        elif word == "FULL":
            return ValueError(f"the count of {cart.articles[int(details) - 1]!r} would exceed 4.5 * 10**15")
        elif word == "BAD":
            name, kind = cart.keys[int(details) - 3], "a stream" if details == "6" else "a count"
            error = errors.SetupError(f"key {quoted(name)} does not hold {kind}. Nothing was changed", name)
        else:
            return self._unknown(f"may be made in part: {details or word}")
        return error
