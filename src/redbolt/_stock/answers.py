"""Converts the replies of the stock's Lua scripts into results and exceptions."""

from __future__ import annotations

import itertools
from typing import Any, Final

from redbolt._lock.script_calls import unknown_outcome
from redbolt._stock.names import checked_name
from redbolt._stock.profile import StockProfile
from redbolt._stock.requests import StockRequest
from redbolt.errors import quoted

__all__ = ["Locked", "counts_in", "details_of", "error_for"]

_MAX_LISTED: Final = 5

_ENDINGS: Final = {
    "expired": ("expired", "has expired, and its items are for sale again: reserve them under a new id"),
    "cancelled": (
        "cancelled",
        "was cancelled, and its items are for sale again: reserve them under a new id",
    ),
    "barred": (
        "cancelled",
        (
            "was cancelled when the stock had no record of it. It may have been sold earlier, and its record"
            " may have expired, so check your own records before you use a new id"
        ),
    ),
    "unknown": (
        "unknown",
        "is not known: it was never placed, or is older than the retention time (keep=). Its items may have"
        " been sold, so check your own records",
    ),
}
"""Maps the reason in a script's "ENDED <reason>" reply to the `OrderEnded.state` and the error message."""


class Locked(Exception):
    """Raised when a call has changed nothing, because it has to wait for the locks named in ``args``."""


def counts_in(details: str, request: StockRequest) -> dict[Any, int]:
    """Parse the numbers in a reply into a dict keyed by item. Any words after the numbers are ignored."""
    return dict(zip(request.articles, map(int, details.split()), strict=False))


def details_of(answer: str, profile: StockProfile, request: StockRequest, order: bytes = b"") -> str:
    """Return the text after "DONE" in a script's reply. Raise the matching error for any other reply."""
    word, _, details = answer.partition(" ")
    if word != "DONE":
        raise error_for(answer, profile, request, order)
    return details


def error_for(
    answer: str, profile: StockProfile, request: StockRequest, order: bytes = b"", customer: bytes = b""
) -> Exception:
    """Build the exception for a reply other than DONE. The scripts' headers document the replies."""
    errors, name = profile.spec.errors, profile.name
    word, _, details = answer.partition(" ")

    if word == "LOCKED":
        return Locked(*request.locks)
    if word in ("SHORT", "LIMIT", "UNSOLD"):
        return _too_little(word, counts_in(details, request), profile, order, customer)
    if word == "ENDED":
        state, what = _ENDINGS[details]
        ended = errors.OrderEnded(f"order {quoted(order)} {what}", name)
        ended.state = state
        return ended

    mismatch = {
        "OTHER": (
            f"id {quoted(order)} was already used for another call, cart or customer ({details}): use a new"
            " id"
        ),
        "SOLD": (
            f"order {quoted(order)} is sold, so its cart cannot be changed: use refund() to return goods, or"
            " take() with a new id to sell more"
        ),
        "RESERVED": f"order {quoted(order)} is only reserved: use change() or release() instead of refund()",
    }
    if word in mismatch:
        return errors.OrderMismatch(mismatch[word], name)

    if word == "FULL":
        return ValueError(f"the count of {request.articles[int(details) - 1]!r} would exceed 4.5 * 10**15")
    if word == "BAD":
        return _bad_key(int(details), profile, request)
    if word == "BEHIND":
        message = (
            f"the server's clock was set back: call extend() for order {quoted(order)}, and then retry"
            " change()"
        )
        return errors.SetupError(message, name)
    advice = "Check the counts before you retry the call, even if it has an id"
    return unknown_outcome(
        profile.spec, name, f"may have been made in part: {details or word}", advice=advice
    )


def _too_little(
    word: str, rests: dict[Any, int], profile: StockProfile, order: bytes, customer: bytes
) -> Exception:
    """Build the error for insufficient stock, an exceeded customer limit, or a refund above the sale."""
    errors, name = profile.spec.errors, profile.name
    short = {article: -rest for article, rest in rests.items() if rest < 0}
    listed = [f"{lack} of {article!r}" for article, lack in itertools.islice(short.items(), _MAX_LISTED)]
    goods = ", ".join(listed) + (", ..." if len(short) > _MAX_LISTED else "")

    if word == "UNSOLD":
        message = f"the refund exceeds what is left of order {quoted(order)} by {goods}. Nothing was changed"
        return errors.OrderMismatch(message, name)

    if word == "SHORT":
        error = errors.OutOfStock(f"out of stock: short by {goods}", name)
    else:
        who = f"customer {quoted(customer)}" if customer else f"the customer of order {quoted(order)}"
        error = errors.OverLimit(f"{who} would exceed the limit by {goods}", name)
    error.short = short
    return error


def _bad_key(line_number: int, profile: StockProfile, request: StockRequest) -> Exception:
    if line_number:
        key = profile.settings.prefix + checked_name(request.articles[line_number - 1], "an item name")
        kind = "a count"
    else:
        key = profile.settings.log or b""
        kind = "a stream"
    return profile.spec.errors.SetupError(f"key {quoted(key)} does not hold {kind}. Nothing was changed", key)
