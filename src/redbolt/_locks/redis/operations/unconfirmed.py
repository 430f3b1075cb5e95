"""Releases that do not wait for a reply (``confirm_release=False``).

An unconfirmed release is sent with the engine's ``undo`` method, which deletes a token in the background. The
engine keeps the delete in order, retries it after a failure, and flushes it before the process exits. This
module only tracks the pending releases, in order to limit their number, let an acquire wait for them, and
report a lock that turns out to have been lost.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
lazy from multiprocessing.util import Finalize

from redbolt._base import events, process
from redbolt._base.background import OnDemandThread, real_lock
from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot
from redbolt._locks.holders.loss import log_loss
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations import leases
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.engine.drivers import Operation, Sender, Sleep
from redbolt._redis.engine.registry import on_close
from redbolt._redis.protocol.commands import COMMANDS
from redbolt._redis.protocol.timeouts import max_timeout_ns
from redbolt.errors import quoted

__all__ = ["has_sent_release", "may_have_overtaken_release", "send_release", "wait_for_releases"]

_log = logging.getLogger("redbolt")
MAX_PENDING: Final = 1024
_READER_INTERVAL_S: Final = 0.05  # the background thread's polling interval for replies
_POLL_INTERVAL_NS: Final = 200_000  # the polling interval of a waiting caller
_EXIT_TIMEOUT_NS: Final = 500_000_000  # how long an exiting child process may wait for replies
# With several nodes, how long an acquire waits for all of them to reply.
_MINORITY_WAIT_NS: Final = 50_000_000


@dataclass(slots=True, eq=False)
class _PendingRelease:
    """An unconfirmed release that was sent at ``sent_ns``. ``nodes_without_token`` has a bit for each node
    that did not have the token.
    """

    lock: RedisLock
    lease: Lease
    sent_ns: int
    nodes_without_token: int
    is_submitted: bool = False

    @property
    def is_unanswered(self) -> bool:
        if not self.is_submitted:
            # The release has not reached the engine yet. After the node timeout, assume that an interrupt
            # prevented it from being sent.
            return now_ns() < self.deadline_ns
        return self.lease._engine.pending(self.lease.value)

    @property
    def has_timed_out(self) -> bool:
        """Whether to stop waiting for replies. With one node, that is when the key has expired. With several
        nodes, it is after the node timeout, when only a minority can still be outstanding.
        """
        if len(self.lease._engine.nodes) > 1:
            return now_ns() >= self.deadline_ns
        return now_ns() >= self.sent_ns + self.lease._ttl_ms * 1_000_000

    @property
    def deadline_ns(self) -> int:
        """The time by which the nodes should have answered the release."""
        return self.sent_ns + max_timeout_ns(self.lock._lock_profile.options.node_timeout_ns)


class _ReleaseTracker:
    """The unconfirmed releases of this process. A forked child starts with a new instance."""

    def __init__(self) -> None:
        self.pending: deque[_PendingRelease] = deque()
        self.lost: deque[_PendingRelease] = deque()  # lost leases that have not been reported yet
        # The last time that completed releases were removed from `pending`.
        self.pruned_ns = 0
        self.prune_mutex = real_lock()
        self.reader = OnDemandThread(
            "redbolt-releases",
            "the thread that reads the replies to releases",
            step=lambda: _poll_replies(self),
            has_work=lambda: self is _state and (self.pending or self.lost),
        )
        self.has_exit_hook = False


_state = _ReleaseTracker()
has_sent_release = False
"""Whether this process has ever sent an unconfirmed release. If not, acquires skip the related checks."""


# ---- releasing ----


def send_release(lock: RedisLock, engine: Sender, lease: Lease) -> bool:
    """Send a release without waiting for the reply. This requires a valid lease, and no waiters in this
    process. Return False, and change nothing, if the caller must use a confirmed release instead.
    """
    if lock._lock_engine.slot is not None:  # in a cluster the reply may be a redirection
        return False

    global has_sent_release
    has_sent_release = True
    state = _state
    steps = lock._lock_steps
    if len(state.pending) >= MAX_PENDING:
        _prune_answered(state, oldest_only=True)
    queue = steps.queue_of(lease)
    if len(state.pending) >= MAX_PENDING or (queue is not None and queue.ticket) or not steps.is_held(lease):
        return False
    release = steps.begin_release(lock, lease, engine)
    if release is None:
        return False

    _, command, key, arguments, _, _, written = release
    undo = COMMANDS[command.undo]
    pending = _PendingRelease(lock, lease, now_ns(), ~written & ((1 << len(engine.nodes)) - 1))
    state.pending.append(pending)
    engine.undo(key, lease.value, written, undo, arguments[1 : undo.argument_count - 1])
    pending.is_submitted = True

    steps.note_release(lease)
    if lock._lock_layout.after_release is None:
        steps.end_lease(lease)
    else:
        leases.end_release(lock, lease, engine)
    if not state.reader.is_running:
        _start_thread(state)
    return True


def _start_thread(state: _ReleaseTracker) -> None:
    # If the thread cannot start, callers process the replies themselves once MAX_PENDING releases are
    # pending.
    with suppress(RuntimeError):
        if not state.has_exit_hook:
            _add_exit_hook()
            state.has_exit_hook = True
        state.reader.start()


def _add_exit_hook() -> None:
    """Make a `multiprocessing` child wait for its releases on exit. The child calls `os._exit`, which skips
    the `atexit` hooks that flush the engines' pending commands.
    """
    processes = sys.modules.get("multiprocessing.process")
    if processes is not None and processes.parent_process() is not None:
        Finalize(None, _wait_at_exit, exitpriority=0)


def _wait_at_exit() -> None:
    until_ns = now_ns() + _EXIT_TIMEOUT_NS
    for release in snapshot(_state.pending):
        while now_ns() < min(until_ns, release.deadline_ns) and release.is_unanswered:
            time.sleep(_POLL_INTERVAL_NS / 1e9)


# ---- acquiring ----


def may_have_overtaken_release(key: bytes, sent_ns: int) -> bool:
    """Return whether a request sent at ``sent_ns`` may have reached the server before an earlier release from
    this process.
    """
    state = _state
    is_pending = bool(state.pending) and any(release.lease.key == key for release in snapshot(state.pending))
    # Read `pruned_ns` last, because `_prune_answered` sets it before removing releases from `pending`.
    return is_pending or state.pruned_ns >= sent_ns


def wait_for_releases(key: bytes) -> Operation[None]:
    """Wait until each pending release of the key has received its reply or timed out."""
    for release in snapshot(_state.pending):
        if release.lease.key != key:
            continue
        until_ns = release.deadline_ns
        if len(release.lease._engine.nodes) > 1:
            until_ns = min(until_ns, release.sent_ns + _MINORITY_WAIT_NS)
        while now_ns() < until_ns and release.is_unanswered:
            yield Sleep(now_ns() + _POLL_INTERVAL_NS)


# ---- the replies ----


def _poll_replies(state: _ReleaseTracker) -> None:
    time.sleep(_READER_INTERVAL_S)
    _prune_answered(state)
    # Delay reporting the loss for a release that was just sent, so that observers get the "released" event
    # before the "lost" event.
    while state.lost and now_ns() - state.lost[0].sent_ns >= _READER_INTERVAL_S * 1e9:
        _report_loss(state.lost.popleft())


def _prune_answered(state: _ReleaseTracker, oldest_only: bool = False) -> None:
    """Remove answered releases from the pending list, and collect those whose lock was lost."""
    if not state.prune_mutex.acquire(blocking=False):
        return
    try:
        releases = snapshot(state.pending)
        answered = []
        for release in releases:
            if release.has_timed_out or not release.is_unanswered:
                answered.append(release)
            elif oldest_only:
                break
        if not answered:
            return

        _note_missing_tokens(releases)
        state.pruned_ns = now_ns()
        for release in answered:
            state.pending.remove(release)
            if release.nodes_without_token.bit_count() >= release.lock._lock_profile.options.quorum:
                state.lost.append(release)
    finally:
        state.prune_mutex.release()


def _note_missing_tokens(releases: list[_PendingRelease]) -> None:
    """Record, for each pending release, which nodes replied that they did not have the token."""
    for engine in {release.lease._engine for release in releases}:
        for key_id, token_id, index, sent_ns in engine.missed_undos():
            # Search the newest releases first, because a reentrant lock reuses its token.
            for release in reversed(releases + snapshot(_state.pending)):
                lease = release.lease
                if release.sent_ns <= sent_ns and (engine.key_id(lease.key), engine.key_id(lease.value)) == (
                    key_id,
                    token_id,
                ):
                    release.nodes_without_token |= 1 << index
                    break


def _report_loss(release: _PendingRelease) -> None:
    lock = release.lock
    lease = release.lease
    lease._note_late_loss()
    reason = lease._found_lost
    log_loss(lease, f"lock {quoted(lease.key)} was lost before it was released: {reason}")

    if events.observers:
        now = now_ns()
        events.report("lost", lock, now, ended_ns=now, is_release=True)
    try:
        leases.run_loss_callbacks(lease, reason)
    except Exception:
        _log.exception("the on_lost callback of lock %s has failed", quoted(lease.key))


def _forget_all() -> None:
    """Drop all pending releases, because the engines are closed or belong to the parent of this process."""
    global _state
    _state = _ReleaseTracker()


process.on_fork(_forget_all)
on_close(_forget_all)
