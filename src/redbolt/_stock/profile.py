"""What equal stocks share: their keys and settings, checked once."""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Final, NamedTuple

from redbolt._base.arguments import Seconds, _encoded, milliseconds
from redbolt._engine import is_of_slot
from redbolt._lock.base import LockBase
from redbolt._lock.script_calls import RECEIPT_MS
from redbolt._redis.keys import related_key
from redbolt._stock.names import checked_name
from redbolt.errors import quoted

__all__ = ["ARTICLE", "StockProfile", "StockSettings", "stock_profile"]

ARTICLE: Final = b"{article}"
"""What stands for the article in the name of its lock."""

_TAG: Final = re.compile(rb"[^{]*(\{[^}]+\})")
_MOST_PROFILES: Final = 4096

_known: Final[dict[object, StockProfile]] = {}


class StockSettings(NamedTuple):
    """The checked arguments of a stock. The names are whole keys."""

    prefix: bytes
    keep_ms: int
    log: bytes | None
    lock: bytes | None


class StockProfile:
    """The keys of a stock, and what this process knows about it. It refers to no connection.

    Args:
        lock: the lock that has the server and the options of the stock.
        settings: its own arguments.

    Attributes:
        name: what errors call the stock.
        receipts, records: how the keys of a sender's receipt and of an id's record begin.
        states, holds, bought: further keys; see ``stock/include/call.lua``.
        absent: in a cluster, a key that never exists.
        allows_usual: whether a call may take the short way through ``take.lua`` or ``confirm.lua``.
        inspect_ns: from then on, the next sale also checks the rights and looks for abandoned articles.
        abandoned: articles whose expired goods this process puts back before its next sale, or None.
    """

    def __init__(self, lock: LockBase, settings: StockSettings) -> None:
        self.settings = settings
        self.spec = lock._profile.spec
        self.name = lock._key

        own = related_key("redbolt_stock", settings.prefix)
        self.receipts = own + b":receipt:"
        self.records = own + b":order:"
        self.states = own + b":articles"
        self.holds = own + b":holds"
        self.bought = own + b":bought"
        self.absent = [own + b":absent"] if is_of_slot(lock._engine) else []

        # The record of a usual sale is its receipt, so it must last as long as one.
        self.allows_usual = not settings.log and not settings.lock and settings.keep_ms >= RECEIPT_MS
        self.inspect_ns = 0
        self.abandoned: list[str] | None = None


def stock_profile(
    own: LockBase,
    common: str | bytes,
    keep: Seconds,
    log: str | bytes | None,
    lock: str | bytes | None,
) -> StockProfile:
    """The profile for the arguments of a stock.

    Args:
        own: the lock that has its server and options. Its key is the prefix and a star.
        common: the prefix of `connect`.
        keep, log, lock: as they were given.
    """
    in_cluster = own._engine.slot is not None
    # A profile keeps its spec alive, so no other one gets that id.
    key = id(own._profile.spec), own._key, in_cluster, common, type(keep), keep, log, lock
    try:
        return _known[key]
    except (KeyError, TypeError):
        pass  # the checks name an argument that has no hash

    start = _encoded(common, "prefix")
    settings = StockSettings(
        prefix=own._key[:-1],
        keep_ms=milliseconds(keep, "keep"),
        log=None if log is None else start + checked_name(log, "log"),
        lock=None if lock is None else start + checked_name(lock, "lock"),
    )
    _check_names(settings, in_cluster)

    profile = StockProfile(own, settings)
    if len(_known) >= _MOST_PROFILES:
        _known.clear()
    if isinstance(keep, Hashable):
        _known[key] = profile
    return profile


def _tag_of(name: bytes) -> bytes:
    found = _TAG.match(name)
    return found[1] if found else b""


def _check_names(settings: StockSettings, in_cluster: bool) -> None:
    prefix, _, log, lock = settings
    tag = _tag_of(prefix)
    if lock and re.search(rb"\{[^}]*\}", lock.replace(ARTICLE, b"").replace(tag, b"")):
        raise ValueError(f"lock must name the article as {{article}}, and is {quoted(lock)}")
    if lock == prefix + ARTICLE:
        raise ValueError("lock must not be the key of the count: write 'lock:{article}', for example")
    if in_cluster and not (tag and all(_tag_of(name) == tag for name in (log, lock) if name)):
        raise ValueError("in a cluster, prefix, log and lock need the same hash tag, such as '{shop}:'")
