"""Deliberate bugs in the rate limiter, one for each check of `tests.long.history.limiter`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import partial
from unittest import mock

from redbolt._redis.protocol.commands import RATE_LIMIT
from redbolt._services.limiter import waiting
from tests.long.history.mutants import _patch_script

__all__ = ["LIMITER_MUTANTS"]


def _wasted_bookings() -> Iterator[AbstractContextManager[object]]:
    """Mutant: the booking of a waiter that gives up is neither passed on nor withdrawn."""
    yield mock.patch.object(waiting.CallQueue, "give_up", waiting.CallQueue.leave)


def _threads_never_book() -> Iterator[AbstractContextManager[object]]:
    """Mutant: threads poll instead of booking permits, so callers that book in advance starve them."""
    book = waiting.Call._book

    def poll(call, waiter, queue):
        if call._is_task:
            return (yield from book(call, waiter, queue))
        yield waiting.Sleep(waiting.now_ns() + 500_000_000)
        yield from call._request(queue, [waiter], call._requests.arguments(call._demand))
        return None

    yield mock.patch.object(waiting.Call, "_book", poll)


LIMITER_MUTANTS = {
    "short-window": partial(_patch_script, RATE_LIMIT, b"leaving) + period)", b"leaving) + 0.6 * period)"),
    "unchecked-quota": partial(
        _patch_script, RATE_LIMIT, b"excess > 0 and", b"index == 1 and excess > 0 and"
    ),
    "wasted-bookings": _wasted_bookings,
    "threads-never-book": _threads_never_book,
}
