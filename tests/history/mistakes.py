"""Deliberate mistakes of the pure engine on real servers. A history must detect each of them."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from redbolt._operations import fence
from redbolt._pure import connection, engine, loop_connections
from redbolt._redis.commands import (
    ACQUIRE,
    HAND_OFF,
    MULTI_ACQUIRE,
    STOCK_ADD,
    STOCK_CONFIRM,
    STOCK_TAKE,
    Command,
)
from redbolt._redis.quorum import GRANTED
from redbolt._transaction import commit
from tests.simulation.mutants import LATE_UNDO_MUTANTS, MUTANTS, QUEUE_MUTANTS, TURN_MUTANTS, sent_as

__all__ = ["MISTAKES", "QUEUE_MISTAKES", "REMOVAL_MISTAKES", "STOCK_MISTAKES", "TURN_MISTAKES"]

_TAKE_MINE = b"""
if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.status_reply('OK') end
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
"""


def _own_key() -> Iterator[AbstractContextManager[object]]:
    """Each thread always uses the same token, and a key that already holds it counts as a grant."""
    mine = threading.local()

    def token() -> bytes:
        if not hasattr(mine, "token"):
            mine.token = uuid.uuid4().hex.encode()
        return mine.token

    yield from sent_as(ACQUIRE, b"EVAL", _TAKE_MINE, b"1", 0, 1, 2)
    for module in (engine, loop_connections):
        yield mock.patch.object(module, "fresh_token", token)


def _changed(command: Command, old: bytes, new: bytes) -> Iterator[AbstractContextManager[object]]:
    """Send the script of a command with this change."""
    name, body, *words = command.variants[-1]
    assert isinstance(body, bytes)
    assert old in body, old
    yield from sent_as(command, name, body.replace(old, new), *words)


def _unconfirmed_hand_off() -> Iterator[AbstractContextManager[object]]:
    """The next waiter enters although the key is gone or somebody else's."""
    yield from _changed(HAND_OFF, b"return 0", b"return 1")


def _unchecked_member() -> Iterator[AbstractContextManager[object]]:
    """A MultiLock takes all its keys if the first one is free."""
    yield from _changed(MULTI_ACQUIRE, b"unpack(KEYS)", b"KEYS[1]")


def _fence_without_clock() -> Iterator[AbstractContextManager[object]]:
    """A fence counter goes on from its value in the snapshot."""
    yield mock.patch.object(fence, "_ADVANCE", b"return 1")


def _short_lease() -> Iterator[AbstractContextManager[object]]:
    """A waiter enters with a lease that is as short as its reservation."""
    yield from _changed(HAND_OFF, b"ARGV[3])", b"600)")


def _error_as_proof() -> Iterator[AbstractContextManager[object]]:
    """Any ``ERR`` in reply to a commit counts as proof that nothing was written."""
    has_committed = commit.has_committed

    def guess(copies: Any, latest: Any, *others: Any) -> bool | None:
        is_error = latest.verdict != GRANTED and latest.outcomes()[0][1].startswith("ERR")
        return False if is_error else has_committed(copies, latest, *others)

    yield mock.patch.object(commit, "has_committed", guess)


def _forgotten_undo() -> Iterator[AbstractContextManager[object]]:
    """A delete that is answered with an error, such as ``LOADING``, is not repeated."""
    yield mock.patch.object(connection, "wants_repeat", return_value=False)


def _ignored_receipt() -> Iterator[AbstractContextManager[object]]:
    """A stock executes each copy of a call."""
    for command in (STOCK_ADD, STOCK_TAKE):
        yield from _changed(command, b"if earlier then", b"if false then")


def _late_confirm() -> Iterator[AbstractContextManager[object]]:
    """A reservation is confirmed although it has expired."""
    yield from _changed(STOCK_CONFIRM, b"order.ends <= order.now", b"false")


def _unlimited_holds() -> Iterator[AbstractContextManager[object]]:
    """What a customer has reserved does not count towards the limit."""
    yield from _changed(STOCK_TAKE, b"customer, state_of(article)", b"customer, 0, 0")


STOCK_MISTAKES = {
    "ignored-receipt": _ignored_receipt,
    "late-confirm": _late_confirm,
    "unlimited-holds": _unlimited_holds,
}
"""Those that `tests.history.stock` detects."""
_OUTAGE_MISTAKES = {
    "short-lease": _short_lease,
    "error-as-proof": _error_as_proof,
    "forgotten-undo": _forgotten_undo,
}
REMOVAL_MISTAKES = {
    "unconfirmed-hand-off": _unconfirmed_hand_off,
    "unchecked-member": _unchecked_member,
    "fence-without-clock": _fence_without_clock,
}
"""Those that `tests.history.removals` detects."""
QUEUE_MISTAKES = ("blind-quit", *_OUTAGE_MISTAKES)
"""Those that `tests.history.hot_lock` detects. The queue's others need the exact times of the simulation."""
TURN_MISTAKES = ("no-free-turn", "no-yield", "endless-place", "unconfirmed-place")
"""Those that `tests.history.turns` detects."""

_ONLY_SIMULATED = {*QUEUE_MUTANTS, *LATE_UNDO_MUTANTS, *TURN_MUTANTS} - {*QUEUE_MISTAKES, *TURN_MISTAKES}

MISTAKES = {
    **{name: one for name, one in MUTANTS.items() if name not in _ONLY_SIMULATED},
    **REMOVAL_MISTAKES,
    **_OUTAGE_MISTAKES,
    **STOCK_MISTAKES,
    "own-key": _own_key,
}
