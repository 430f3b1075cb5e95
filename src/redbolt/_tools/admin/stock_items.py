"""Finds out which items a stock has. There is no index of them, and a `Stock` reads a missing key as 0."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import Any, Final

import redis

from redbolt._services.stock.validation import checked_name
from redbolt._tools.admin.servers import reason, run_pipeline, scan_prefix, server_for
from redbolt.errors import RedboltError

__all__ = ["existing_items", "scan_items"]

_PAGE_SIZE: Final = 1000
_COUNT: Final = re.compile(
    rb"0|-?[1-9]\d{0,15}"
)  # this and the limit are those of stock/include/quantities.lua
_COUNT_LIMIT: Final = 9 * 10**15
_INTERNAL_KEYS: Final = b"redbolt_stock:"  # an empty prefix also matches the stock's own counters


def scan_items(url: str, prefix: str) -> tuple[list[str], list[bytes]]:
    """Return the names of all items, and the other keys under the prefix. Both lists are sorted."""
    key_prefix = prefix.encode()
    items = []
    other_keys = []
    with _client_for(url, key_prefix, "list the items with SCAN and GET") as client:
        found = scan_prefix(client, key_prefix)
        keys = sorted(key for key in found if not key.startswith(_INTERNAL_KEYS))
        for key, value in zip(keys, _read_values(client, keys), strict=True):
            name = key.removeprefix(key_prefix)
            if _is_count(value) and _is_item_name(name):
                items.append(name.decode())
            else:
                other_keys.append(key)
    return items, other_keys


def existing_items(url: str, prefix: str, articles: Sequence[str]) -> set[str]:
    """Return those of ``articles`` that have a count, even if it is 0."""
    keys = [(prefix + article).encode() for article in articles]
    with _client_for(url, prefix.encode(), "read the counts") as client:
        values = _read_values(client, keys)
        return {article for article, value in zip(articles, values, strict=True) if _is_count(value)}


@contextmanager
def _client_for(url: str, prefix: bytes, purpose: str) -> Iterator[Any]:
    """Yield a client for the stock's server. In a cluster, the prefix's hash tag selects it."""
    try:
        with server_for(url, prefix) as server:
            yield server.client
    except redis.RedisError as error:
        raise RedboltError(f"cannot {purpose}: {reason(url, error)}") from error


def _read_values(client: Any, keys: Sequence[bytes]) -> Iterator[bytes | None]:
    for page in batched(keys, _PAGE_SIZE, strict=False):
        yield from run_pipeline(client, [("GET", key) for key in page])  # a stock's user may lack MGET


def _is_count(value: bytes | None) -> bool:
    return value is not None and _COUNT.fullmatch(value) is not None and abs(int(value)) < _COUNT_LIMIT


def _is_item_name(name: bytes) -> bool:
    try:
        checked_name(name, "an item name")
    except ValueError:
        return False
    return True
