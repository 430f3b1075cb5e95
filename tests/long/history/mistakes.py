"""Deliberate mistakes of the pure engine on real servers. A history must detect each of them."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

from redbolt._operations import fence, leases, steps
from redbolt._pure import connection, engine, loop_connections
from redbolt._redis.commands import (
    ACQUIRE,
    HAND_OFF,
    MULTI_ACQUIRE,
    STOCK_ADD,
    STOCK_CANCEL,
    STOCK_CHANGE,
    STOCK_CONFIRM,
    STOCK_CONFIRM_FAST_PATH,
    STOCK_REFUND,
    STOCK_RESET_LIMITS,
    STOCK_TAKE,
    STOCK_TAKE_FAST_PATH,
    Command,
)
from redbolt._redis.quorum import GRANTED
from redbolt._stock import reads
from redbolt._transaction import commit
from tests.simulation.mutants import (
    BLOCKED_LOOP_MUTANTS,
    LATE_UNDO_MUTANTS,
    MUTANTS,
    QUEUE_MUTANTS,
    RECOVERY_MUTANTS,
    TURN_MUTANTS,
    sent_as,
)

__all__ = ["MISTAKES", "QUEUE_MISTAKES", "REMOVAL_MISTAKES", "STOCK_MISTAKES", "TURN_MISTAKES"]

_TAKE_MINE = b"""
if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.status_reply('OK') end
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
"""


def _own_key() -> Iterator[AbstractContextManager[object]]:
    """Each thread always uses the same token, and a key that already holds it counts as a grant."""
    mine = threading.local()

    def token(label: bytes = b"") -> bytes:
        if not hasattr(mine, "token"):
            mine.token = uuid.uuid4().hex.encode()
        return mine.token

    yield from sent_as(ACQUIRE, b"EVAL", _TAKE_MINE, b"1", 0, 1, 2)
    for module in (engine, loop_connections):
        yield mock.patch.object(module, "fresh_token", token)
    for module in (leases, steps):  # tokens with a label
        yield mock.patch.object(module, "new_token", token)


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
    with mock.patch.object(fence, "_ADVANCE_SCRIPT", b"return 1"):
        commands = fence._build_template((b"PERSIST", fence._KEY_PLACEHOLDER))
    for name in "_EXPIRING_TEMPLATE", "_PERSISTENT_TEMPLATE":
        yield mock.patch.object(fence, name, commands)


def _short_lease() -> Iterator[AbstractContextManager[object]]:
    """A waiter enters with a lease that is as short as its reservation."""
    yield from _changed(HAND_OFF, b"ARGV[3])", b"600)")


def _error_as_proof() -> Iterator[AbstractContextManager[object]]:
    """Any ``ERR`` in reply to a commit counts as proof that nothing was written."""
    proven_state = commit.proven_state

    def guess(copies: Any, latest: Any, *others: Any) -> commit.CommitState:
        is_error = latest.verdict != GRANTED and latest.outcomes()[0][1].startswith("ERR")
        return commit.NOT_WRITTEN if is_error else proven_state(copies, latest, *others)

    yield mock.patch.object(commit, "proven_state", guess)


def _forgotten_undo() -> Iterator[AbstractContextManager[object]]:
    """A delete that is answered with an error, such as ``LOADING``, is not repeated."""
    yield mock.patch.object(connection, "should_retry_delete", return_value=False)


def _in_stock(command: Command, old: bytes, new: bytes) -> Iterator[AbstractContextManager[object]]:
    """As `_changed`, also for the first copy of a fast-path call."""
    yield from _changed(command, old, new)
    for general, fast_path in ((STOCK_TAKE, STOCK_TAKE_FAST_PATH), (STOCK_CONFIRM, STOCK_CONFIRM_FAST_PATH)):
        if command is general:
            yield from _changed(replace(fast_path, variants=general.variants), old, new)


def _in_read(name: str, old: bytes, new: bytes) -> Iterator[AbstractContextManager[object]]:
    """Send the script of a long read with this change."""
    source_of = reads._source_of
    assert old in source_of(name), old
    changed = source_of(name).replace(old, new)
    yield mock.patch.object(reads, "_source_of", lambda one: changed if one == name else source_of(one))


def _ignored_receipt() -> Iterator[AbstractContextManager[object]]:
    """A stock executes each copy of a call."""
    for command in (STOCK_ADD, STOCK_TAKE, STOCK_REFUND):
        yield from _in_stock(command, b"last == number", b"false")


STOCK_MISTAKES = {
    "ignored-receipt": _ignored_receipt,
    # A reservation is confirmed although it has expired.
    "late-confirm": partial(_in_stock, STOCK_CONFIRM, b"order.ends <= order.now", b"false"),
    # What a customer has reserved does not count towards the limit.
    "unlimited-holds": partial(_in_stock, STOCK_TAKE, b"- bought - held", b"- bought"),
    # On the fast path, a known id is sold again.
    "fast-path-repeat": partial(_in_stock, STOCK_TAKE, b", 'NX')", b")"),
    # On the fast path, a sale without an id leaves no receipt for its next copy.
    "fast-path-without-receipt": partial(
        _in_stock, STOCK_TAKE, b"number .. ' ' .. done", b"'1' .. ('0'):rep(14)"
    ),
    "released-sale": partial(
        _in_stock, STOCK_CANCEL, b"spares_sales and not is_reserved", b"spares_sales and false"
    ),
    "unlimited-change": partial(
        _in_stock, STOCK_CHANGE, b"limit and check_limit(", b"false and check_limit("
    ),
    "excessive-refund": partial(_in_stock, STOCK_REFUND, b"is_too_much or rest < 0", b"false"),
    "repeated-refund": partial(_in_stock, STOCK_REFUND, b"if known then", b"if false then"),
    # A recount takes no notice of what is reserved.
    "set-beside-holds": partial(
        _in_stock, STOCK_ADD, b"line.count + reserved(", b"line.count + 0 * reserved("
    ),
    "kept-limits": partial(_in_stock, STOCK_RESET_LIMITS, b"'unlink'", b"'type'"),
    "counts-without-expired": partial(
        _in_read, "stock/read_counts", b"count + expired(", b"count + 0 * expired("
    ),
    "order-never-expires": partial(_in_read, "stock/read_records", b"'expired'", b"'reserved'"),
}
"""Those that `tests.long.history.stock` detects."""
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
"""Those that `tests.long.history.removals` detects."""
QUEUE_MISTAKES = ("blind-quit", *_OUTAGE_MISTAKES)
"""Those that `tests.long.history.hot_lock` detects. The queue's others need the simulation's exact times."""
TURN_MISTAKES = ("no-free-turn", "no-yield", "endless-place", "unconfirmed-place")
"""Those that `tests.long.history.turns` detects."""

_SIMULATED = {*QUEUE_MUTANTS, *LATE_UNDO_MUTANTS, *TURN_MUTANTS, *BLOCKED_LOOP_MUTANTS, *RECOVERY_MUTANTS}
_ONLY_SIMULATED = _SIMULATED - {*QUEUE_MISTAKES, *TURN_MISTAKES}

MISTAKES = {
    **{name: one for name, one in MUTANTS.items() if name not in _ONLY_SIMULATED},
    **REMOVAL_MISTAKES,
    **_OUTAGE_MISTAKES,
    **STOCK_MISTAKES,
    "own-key": _own_key,
}
