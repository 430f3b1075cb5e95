"""The base class of the sync and asyncio stocks: construction, pickling and item locks."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final, Unpack

from redbolt._base.arguments import Seconds, _encoded
from redbolt._base.connected import Connected, check_ignored_defaults, prefix_for, without_defaults
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.holders.labels import call_site_label
from redbolt._locks.redis.base.base import LockBase
from redbolt._redis.clients.node import NodeLike
from redbolt._services.keywords import StockLockKeywords
from redbolt._services.scripts.base import ScriptBase
from redbolt._services.stock.profile import StockProfile, StockSettings, new_profile

__all__ = ["StockBase"]

type _State = dict[str, Any] | tuple[dict[str, Any], dict[str, Any]]

_OPTION_NAMES: Final = frozenset(StockLockKeywords.__annotations__)


class StockBase(ScriptBase):
    """The base class of the sync and asyncio `Stock`."""

    _lacks_options = ("restart_grace",)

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
        fail_on_data_loss: bool = True,
        **options: Unpack[StockLockKeywords],
    ) -> None:
        # An internal lock object stores the server and options. Pass the prefix in that lock's name rather
        # than as an option, so that stocks with different prefixes share one cached lock profile.
        name = prefix + "*" if type(prefix) is str else _encoded(prefix, "prefix") + b"*"
        if options and not _OPTION_NAMES.issuperset(options):
            raise self._unknown_keyword_error(options, _OPTION_NAMES)
        if isinstance(client, Connected):
            own = {"keep": keep, "log": log, "lock": lock, "fail_on_data_loss": fail_on_data_loss}
            check_ignored_defaults(client, type(self), {**options, **own})
            client = without_defaults(client)
        internal_lock = self._lock_type(client, name, 30, **options)

        arguments = prefix, keep, log, lock, fail_on_data_loss
        try:
            profile = internal_lock._lock_profile.stocks[arguments]
        except KeyError, TypeError:  # not cached, or unhashable; `new_profile` validates the arguments
            profile = new_profile(internal_lock, prefix_for(client, ""), arguments)
        # Bypass `__setattr__` for speed; see the row "new Stock" of the instruction-count benchmark.
        attributes = self.__dict__
        attributes["_lock"] = internal_lock
        attributes["_stock_profile"] = profile

    def __getstate__(self) -> _State:
        """Return the state in the only format that pickles have had."""
        profile = self._stock_profile
        prefix, keep_ms, log, lock = profile.settings
        keys = profile.holds, profile.states, profile.bought, log or profile.holds

        attributes = dict(vars(self), _receipts=profile.receipts, _orders=profile.records)
        attributes["_settings"] = prefix, lock, b"%d" % keep_ms, *keys
        if not profile.fails_on_data_loss:
            attributes["_accepts_data_loss"] = True
        del attributes["_stock_profile"]

        state = super().__getstate__()
        if isinstance(state, tuple):  # a subclass has slots
            return attributes, state[1]
        return attributes

    @cached_property
    def _stock_profile(self) -> StockProfile:
        """Rebuild the profile of an unpickled stock. Other stocks get this attribute from the constructor."""
        prefix, lock, keep_ms, holds, _, _, log = vars(self)["_settings"]
        settings = StockSettings(prefix, int(keep_ms), None if log == holds else log, lock)
        return StockProfile(self._lock, settings, "_accepts_data_loss" not in vars(self))

    def _make_item_locks(self, names: tuple[bytes, ...]) -> list[Any]:
        """Create the per-item locks with the given names.

        Their tokens carry a label that tells the stock scripts not to treat the items as locked.
        """
        internal_lock = self._lock
        options = {name: internal_lock._lock_profile.raw_options[name] for name in ("node_timeout", "engine")}
        locks = [self._lock_type(internal_lock._lock_profile.nodes[0], name, **options) for name in names]
        for lock in locks:
            lock._token_label = call_site_label("redbolt.Stock")
        return locks
