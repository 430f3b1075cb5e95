"""Mutants: deliberate bugs in the library's logic. At least one seed must detect each of them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial, partialmethod
from typing import Any
from unittest import mock

from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations import extend, force_unlock, leases, restore_throttle, steps, ttl_write
from redbolt._locks.redis.profile import options
from redbolt._locks.redis.profile.layout import Layout
from redbolt._locks.redis.transaction.batch import Batch, Run
from redbolt._locks.redis.transaction.commit import WRITTEN, Commit
from redbolt._locks.redis.transaction.update import Update
from redbolt._locks.redis.waiting import key_watch, server_queue
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    COMMIT,
    QUEUE_JOIN,
    QUEUE_LEAVE,
    QUEUE_QUIT,
    RELEASE,
    RUN_AND_COMMIT,
    Command,
    Part,
)
from redbolt._redis.protocol.quorum import GRANTED, verdict
from redbolt._redis.pure import engine, loop_connections, maintenance, pool, renewal_scheduler, request, resp

from .lua import digest

__all__ = [
    "BLOCKED_LOOP_MUTANTS",
    "LATE_UNDO_MUTANTS",
    "LATE_WRITE_MUTANTS",
    "MUTANTS",
    "OVERTAKING_MUTANTS",
    "QUEUE_MUTANTS",
    "RECOVERY_MUTANTS",
    "RESTORE_MUTANTS",
    "TRANSACTION_MUTANTS",
    "TURN_MUTANTS",
    "mutated",
    "sent_as",
]

HOUR_MS = 3_600_000

_Patches = Iterator[contextlib.AbstractContextManager[object]]


def sent_as(command: Command, *variant: Part) -> _Patches:
    """Always send a command in this variant, whatever the server supports."""
    plans = list(resp.PREPARED)
    plans[command.index] = resp.PreparedCommand(replace(command, variants=(variant,)))
    for module in (maintenance, engine, loop_connections, request, resp):
        yield mock.patch.object(module, "PREPARED", tuple(plans))


def _minority_quorum() -> _Patches:
    """Mutant: the quorum is one node less than a majority."""

    def smaller_quorum(yes: int, no: int, still_open: int, nodes: int, quorum: int) -> int:
        return verdict(yes, no, still_open, nodes, max(1, quorum - 1))

    for module in (engine, loop_connections, renewal_scheduler):
        yield mock.patch.object(module, "verdict", smaller_quorum)


def _valid_from_now(started_ns: int, lease_ms: int, drift_ns: int) -> int:
    return now_ns() + lease_ms * 1_000_000 - drift_ns


def _validity_from_reply() -> _Patches:
    """Mutant: validity is counted from the reply instead of the request."""
    for module in (engine, loop_connections):
        yield mock.patch.object(module, "validity_end_ns", _valid_from_now)


def _no_drift_allowance() -> _Patches:
    """Mutant: there is no allowance for clock drift."""
    yield mock.patch.object(options, "drift_ns", return_value=0)


def _own_key() -> _Patches:
    """Mutant: a key that already holds the attempt's token counts as a grant. It needs no patch, since
    `Server.grants_same_token` implements it.
    """
    yield from ()


def _blind_delete() -> _Patches:
    """Mutant: a release deletes the key without comparing the token."""
    yield from sent_as(RELEASE, b"DEL", 0, 1)


def _vote_before_undo() -> _Patches:
    """Mutant: a node votes on a renewal although an undo may still delete the token there."""
    yield mock.patch.object(pool.Pool, "has_late_undo", return_value=False)


def _patch_scripts(scripts: tuple[Command, ...], old: bytes, new: bytes) -> _Patches:
    """Replace ``old`` with ``new`` in the Lua source of these scripts."""
    commands = [command for command in scripts if old in command.variants[-1][1]]
    assert commands, old
    for command in commands:
        name, body, *arguments = command.variants[-1]
        yield from sent_as(command, name, body.replace(old, new), *arguments)


_patch_commit_scripts = partial(_patch_scripts, (COMMIT, RUN_AND_COMMIT))


def _patch_queue_script(old: bytes, new: bytes) -> _Patches:
    """Patch the queue script, and the digest with which a release pipelines it."""
    yield from _patch_scripts((QUEUE_JOIN, QUEUE_LEAVE, QUEUE_QUIT), old, new)
    (name, _, *arguments), by_source = QUEUE_LEAVE.variants
    by_hash = name, digest(by_source[1].replace(old, new)), *arguments
    yield mock.patch.object(server_queue, "QUEUE_LEAVE", replace(QUEUE_LEAVE, variants=(by_hash, by_source)))


def _unchecked_commit() -> _Patches:
    """Mutant: a commit is executed although its token does not hold the lock."""
    yield from _patch_commit_scripts(b"if not held then", b"if false then")


def _repeated_commit() -> _Patches:
    """Mutant: a retried commit ignores the receipt of its first execution."""
    yield from _patch_commit_scripts(b"earlier = pcall('get', receipt)", b"earlier = nil")


def _ignored_change() -> _Patches:
    """Mutant: a commit overwrites data that another client changed without the lock."""
    yield from _patch_commit_scripts(b"return refuse('CHANGED ' .. number)", b"")


def _ignored_expiry() -> _Patches:
    """Mutant: a commit recreates a key that has expired."""
    yield from _patch_commit_scripts(b"if value ~= (", b"if value and value ~= (")


def _no_rollback() -> _Patches:
    """Mutant: the writes before a failed command are not rolled back."""
    yield from _patch_commit_scripts(b"pairs(saved)", b"pairs({})")


def _blind_batch() -> _Patches:
    """Mutant: an update does not see the changes of earlier updates in its batch."""
    yield mock.patch.object(Batch, "view", partialmethod(_stored_view, Batch.view))


def _stored_view(self: Batch, view: Any, call: Any, stored: Any) -> Any:
    return view(self, call, stored) and stored


def _error_from_refused_batch() -> _Patches:
    """Mutant: an update's exception reaches its caller although it is based on data from a refused batch."""
    execute, result = Run._execute, Update.result

    def remember(self: Run, *arguments: Any) -> None:
        execute(self, *arguments)
        if self._error is not None:
            vars(self._update).setdefault("first_error", self._error)

    def first_result(self: Update) -> Any:
        try:
            return result(self)
        except Exception as error:
            raise vars(self).get("first_error", error) from None

    yield mock.patch.object(Run, "_execute", remember)
    yield mock.patch.object(Update, "result", first_result)


def _guessed_outcome() -> _Patches:
    """Mutant: ``was_written`` assumes that a commit without a reply was not written."""

    def guess(self: Commit, engine: object) -> Any:
        yield from ()
        return self.state is WRITTEN

    yield mock.patch.object(Commit, "was_written", guess)


def _blind_reservation() -> _Patches:
    """Mutant: the key is reserved for the next waiter although another client holds it."""
    yield from _patch_queue_script(
        b"is_free and reserved_ms ~= '0' and call('set', lock, waiter, 'NX',", b"call('set', lock, waiter,"
    )


def _blind_quit() -> _Patches:
    """Mutant: a waiter that gives up deletes the key, whoever holds it."""
    yield from _patch_queue_script(
        b"and call('type', lock).ok == 'string' and call('get', lock) == ticket then", b"then"
    )


def _queue_never_expires() -> _Patches:
    """Mutant: one of the queue's keys has no TTL."""
    yield from _patch_queue_script(b"call('pexpire', entries, ttl_ms)", b"")


def _no_free_turn() -> _Patches:
    """Mutant: the queue script never leaves the lock to clients outside the queue."""
    yield from _patch_queue_script(b"remaining == 0", b"false")


def _no_yield() -> _Patches:
    """Mutant: a process that acquires the lock in a loop never yields to other processes."""
    yield mock.patch.object(Queue, "yield_turn")


def _entry_never_expires() -> _Patches:
    """Mutant: an unconfirmed queue entry never expires, so each frozen waiter costs a whole turn."""
    yield from _patch_queue_script(b"now > tonumber(deadline)", b"false")


def _never_skipped() -> _Patches:
    """Mutant: the first waiter keeps its turn although it does not take the free lock."""
    yield from _patch_queue_script(b"is_strict and has_missed", b"false")


def _unconfirmed_entry() -> _Patches:
    """Mutant: a waiter behind others relies on its notification, and does not confirm its queue entry."""
    yield mock.patch.object(server_queue, "BEHIND_MS", (HOUR_MS, HOUR_MS))


def _poll_every(interval_ms: int) -> _Patches:
    """Mutant: a waiter polls its nodes too rarely, or too often."""
    yield mock.patch.object(key_watch, "_QUERY_INTERVAL_NS", interval_ms * 1_000_000)


def _late_grant() -> _Patches:
    """Mutant: a task accepts the grant of its first attempt even if the lease has already expired."""
    after_attempt = steps.after_attempt

    def ignore_age(lock: Any, lease: Any, pipelined: Any = None) -> bool:
        with mock.patch.object(leases, "now_ns", return_value=lease._votes.started_ns):
            return after_attempt(lock, lease, pipelined)

    yield mock.patch.object(steps, "after_attempt", ignore_age)


def _release_sent_once() -> _Patches:
    """Mutant: a release without a reply is retried only when its connection has ended."""

    def skip(self: pool.Pool, conn: Any) -> None:
        conn.retry_ns = NEVER

    yield mock.patch.object(pool.Pool, "resend_undos", skip)


def _blind_restore() -> _Patches:
    """Mutant: an extension writes the token to servers that have not replied."""

    def post_and_claim(sender: Any, spec: Any, lease: Any) -> bool:
        sender.post(ACQUIRE, spec.key, (lease.value, b"%d" % spec.lease_ms))
        return restore_throttle.claim_lease_restore(sender, spec, lease)

    yield mock.patch.object(extend, "claim_lease_restore", post_and_claim)


def _unchecked_unlock() -> _Patches:
    """Mutant: a forced unlock does not check whether the holder has restored its keys."""

    def confirm_nothing(*arguments: object) -> Iterator[None]:
        yield from ()

    yield mock.patch.object(force_unlock, "confirm_force_unlock", confirm_nothing)


def _turn_limited_by_count() -> _Patches:
    """Mutant: only ``max_handoffs`` ends a turn, as in release 0.6.0."""
    yield mock.patch.object(
        Queue, "may_hand_off", lambda queue, lease, max_handoffs: queue.handoffs < max_handoffs
    )


def _turn_limited_by_time() -> _Patches:
    """Mutant: a turn's time limit also cuts off callers that were waiting at its start, as in 0.7.0."""
    init = Waiter.__init__

    def arrive_late(waiter: Waiter, *args: Any, **options: Any) -> None:
        init(waiter, *args, **options)
        waiter.arrived_ns = NEVER

    yield mock.patch.object(Waiter, "__init__", arrive_late)


def _exact_extension() -> _Patches:
    """Mutant: an extension to a later end replaces a longer TTL."""
    command_for = Layout.extend

    def always_exact(layout: Layout, lease: Lease, length_ms: int, shortens: bool) -> Any:
        return command_for(layout, lease, length_ms, True)

    yield mock.patch.object(Layout, "extend", always_exact)


def _no_cap() -> _Patches:
    """Mutant: an unanswered write that shortens the lease does not cap it."""
    yield mock.patch.object(Lease, "_note_unanswered")


def _no_minority_cap() -> _Patches:
    """Mutant: a write that shortens the lease is forgotten if only a minority has not answered it."""
    may_run_late = ttl_write._may_run_late
    yield mock.patch.object(
        ttl_write, "_may_run_late", lambda votes: votes.verdict != GRANTED and may_run_late(votes)
    )


OVERTAKING_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "turn-limited-by-count": _turn_limited_by_count,
    "turn-limited-by-time": _turn_limited_by_time,
}
"""Mutants that are unfair under some loads."""
RESTORE_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "blind-restore": _blind_restore,
    "unchecked-unlock": _unchecked_unlock,
}
"""Mutants that show only if a holder on several servers extends its lease frequently."""
RECOVERY_MUTANTS: dict[str, Callable[[], _Patches]] = {"release-sent-once": _release_sent_once}
"""Mutants that leave a lock held after the faults have ended."""
BLOCKED_LOOP_MUTANTS: dict[str, Callable[[], _Patches]] = {"late-grant": _late_grant}
"""Mutants that show only if the event loop is blocked for longer than a lease."""
TURN_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "no-free-turn": _no_free_turn,
    "no-yield": _no_yield,
    "endless-place": _entry_never_expires,
    "never-skipped": _never_skipped,
    "unconfirmed-place": _unconfirmed_entry,
    "never-asking": partial(_poll_every, HOUR_MS),
    "restless": partial(_poll_every, 400),
}
"""Mutants that cost fairness, time or requests, but preserve mutual exclusion."""
QUEUE_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "blind-reservation": _blind_reservation,
    "blind-quit": _blind_quit,
    "endless-queue": _queue_never_expires,
}
"""Mutants of the server-side queue."""
TRANSACTION_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "unchecked-commit": _unchecked_commit,
    "repeated-commit": _repeated_commit,
    "ignored-change": _ignored_change,
    "ignored-expiry": _ignored_expiry,
    "no-rollback": _no_rollback,
    "blind-batch": _blind_batch,
    "refused-basis": _error_from_refused_batch,
    "guessed-outcome": _guessed_outcome,
}
"""Mutants that only transactions can detect."""
LATE_UNDO_MUTANTS: dict[str, Callable[[], _Patches]] = {"vote-before-undo": _vote_before_undo}
"""Mutants that show only with a stalled connection and a long lease."""
LATE_WRITE_MUTANTS: dict[str, Callable[[], _Patches]] = {
    "exact-extension": _exact_extension,
    "no-cap": _no_cap,
    "no-minority-cap": _no_minority_cap,
}
"""Mutants that let a late write cut a longer lease short."""
MUTANTS: dict[str, Callable[[], _Patches]] = {
    "quorum": _minority_quorum,
    "validity": _validity_from_reply,
    "drift": _no_drift_allowance,
    "own-key": _own_key,
    "blind-delete": _blind_delete,
    **LATE_UNDO_MUTANTS,
    **LATE_WRITE_MUTANTS,
    **TRANSACTION_MUTANTS,
    **QUEUE_MUTANTS,
    **TURN_MUTANTS,
    **OVERTAKING_MUTANTS,
    **BLOCKED_LOOP_MUTANTS,
    **RECOVERY_MUTANTS,
    **RESTORE_MUTANTS,
}


@contextlib.contextmanager
def mutated(name: str | None, mutants: Mapping[str, Callable[[], _Patches]] = MUTANTS) -> Iterator[None]:
    """Apply the named mutant to the library during the block."""
    with contextlib.ExitStack() as stack:
        for patch in mutants[name]() if name is not None else ():
            stack.enter_context(patch)
        yield
