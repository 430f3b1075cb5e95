"""Finds out whether a stock has stopped its sales, and which stocks of a server have."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import redis

import redbolt
from redbolt._redis.protocol.keys import related_key
from redbolt._services.stock.replies import stop_message
from redbolt._tools.admin.servers import Server, server_for
from redbolt.errors import RedboltError, quoted

if TYPE_CHECKING:
    from redbolt._services.stock.stock import Stock

__all__ = ["Stop", "find_stops", "is_unused", "read_stop", "stop_lines"]

_KINDS: Final = {"PAUSED": "paused", "RELOADED": "restarted", "EVICTED": "evicted"}
_DEFAULT_PREFIX: Final = b"stock:"
_TRIAL_PREFIX: Final = b"{redbolt:doctor:"
_TIME_LIMIT: Final = 1.0  # for finding the stocks of a server, and again for asking them
_SCAN_PAGE_SIZE: Final = 1000
_MAX_LISTED_STOPS: Final = 5


class Stop(NamedTuple):
    """Why a stock does not sell. ``kind`` is "paused", "restarted", "evicted" or "lost"."""

    prefix: str
    kind: str
    reason: str

    @property
    def is_pause(self) -> bool:
        return self.kind == "paused"

    def describe(self) -> str:
        if self.is_pause:
            advice = self.reason.removeprefix("the stock was paused. ")
            return f"the sales of {quoted(self.prefix)} are paused. {advice}"
        return f"the sales of {quoted(self.prefix)} are stopped: {self.reason}"


def read_stop(stock: Stock) -> Stop | None:
    """Return the stop, or None if the stock sells."""
    reason = stock.why_stopped()
    if reason is None:
        return None
    profile = stock._stock_profile
    kinds = {stop_message(reply, profile): kind for reply, kind in _KINDS.items()}
    return Stop(profile.settings.prefix.decode(errors="backslashreplace"), kinds.get(reason, "lost"), reason)


def is_unused(url: str, prefix: str) -> bool:
    """Return whether the server has no history for this prefix, which suggests a wrong prefix or server."""
    key = _history_key(prefix.encode())
    with suppress(redis.RedisError), server_for(url, key) as server:
        return server.client.get(key) is None
    return False


def find_stops(url: str, server: Server) -> dict[str, Any]:
    """Return the ``stops`` of a server's stocks, and whether time and permissions allowed ``all_asked``."""
    prefixes, all_asked = _scan_prefixes(server)
    stops = []
    deadline = time.monotonic() + _TIME_LIMIT
    for prefix in sorted(prefixes, key=lambda prefix: (prefix != _DEFAULT_PREFIX, prefix)):
        try:
            stop = read_stop(redbolt.Stock(url, prefix))
        except RedboltError, ValueError:
            all_asked = False
        else:
            if stop:
                stops.append(stop._asdict())
        if time.monotonic() >= deadline:
            all_asked = False
            break
    return {"stops": stops, "all_asked": all_asked}


def stop_lines(report: dict[str, Any]) -> list[str]:
    """Return the output lines for a report of `find_stops`."""
    stops = sorted((Stop(**row) for row in report["stops"]), key=lambda stop: stop.is_pause)
    lines = [stop.describe() for stop in stops[:_MAX_LISTED_STOPS]]
    if len(stops) > _MAX_LISTED_STOPS:
        lines.append(f"{len(stops) - _MAX_LISTED_STOPS} more stocks do not sell; --json lists them")
    if not report["all_asked"]:
        lines.append(
            "not every stock was asked whether it sells: for yours, run `redbolt stock ls --prefix ...`"
        )
    return lines


def _history_key(prefix: bytes) -> bytes:
    return related_key("redbolt_stock", prefix) + b":history"


def _scan_prefixes(server: Server) -> tuple[set[bytes], bool]:
    """Return the prefixes that have a history, and whether the scan has reached its end."""
    keys = set()
    with suppress(redis.RedisError):  # the default prefix needs no scan
        if server.client.get(_history_key(_DEFAULT_PREFIX)) is not None:
            keys.add(_history_key(_DEFAULT_PREFIX))

    is_complete = False
    deadline = time.monotonic() + _TIME_LIMIT
    with suppress(redis.RedisError):
        cursor = 0
        while True:
            cursor, page = server.client.scan(cursor, "redbolt_stock:*:history", _SCAN_PAGE_SIZE)
            keys.update(page)
            is_complete = not cursor
            if is_complete or time.monotonic() >= deadline:
                break

    prefixes = (_prefix_of(key, in_cluster=bool(server.slots)) for key in keys)
    return {prefix for prefix in prefixes if not prefix.startswith(_TRIAL_PREFIX)}, is_complete


def _prefix_of(history_key: bytes, in_cluster: bool) -> bytes:
    """The prefixes ``a`` and ``{a}`` have the same history. A cluster allows only the second."""
    name = history_key.removeprefix(b"redbolt_stock:").removesuffix(b":history")
    if not in_cluster and _history_key(name[1:-1]) == history_key:
        return name[1:-1]
    return name
