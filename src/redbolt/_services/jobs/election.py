"""Leader election among processes."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Final, Self, Unpack

from redbolt._base.arguments import Seconds, is_async_def, seconds
from redbolt._base.background import ForegroundThread
from redbolt._base.log import ErrorGuard, warn_once
from redbolt._base.signatures import lists_options
from redbolt._locks.holders.callers import ANY_OWNER, calling_thread
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.base.redlock import QuorumLock
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.clients.client_types import SessionClient
from redbolt._redis.clients.node import NodeLike
from redbolt._services.jobs.leader import CALLBACK_TIMEOUT, STEP_DOWN_TIMEOUT, LeaderBase
from redbolt._services.keywords import LeaderKeywords
from redbolt.errors import LockError, quoted

__all__ = ["Leader", "leader"]

_log = logging.getLogger("redbolt")
# The acquire timeout on SQL and ZooKeeper, in seconds. It is short, because the candidate notices `close`
# only between acquire calls.
_SESSION_ACQUIRE_TIMEOUT: Final = 2.0
# The acquire timeout on Redis, in seconds. It can be long, because `close` interrupts the wait.
_REDIS_ACQUIRE_TIMEOUT: Final = 3600.0


class Leader(LeaderBase):
    """A candidate in a leader election among all processes that use the same name; see `leader`."""

    @lists_options(LockBase, QuorumLock)
    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike] | SessionClient,
        name: str | bytes,
        on_change: Callable[[bool], object] | None = None,
        **options: Unpack[LeaderKeywords],
    ) -> None:
        self._on_lost = options.get("on_lost")
        for option, callback in (("on_change", on_change), ("on_lost", self._on_lost)):
            if is_async_def(callback):
                warn_once(
                    f"leader() never runs an `async def` as {option}: pass a plain function, or use"
                    " redbolt.asyncio.leader"
                )
        super().__init__(client, name, on_change, {**options, "on_lost": self._handle_lease_loss})
        self._leadership_changed = threading.Event()  # set when the lease is lost or given up
        self._leadership_condition = threading.Condition()
        self._closed = False
        self._unreleased_lease: Lease | None = None  # the leader's lease, kept until the lock is released
        self._waiter: Waiter | None = None
        self._watcher: ForegroundThread | None = None
        self._thread = ForegroundThread(self._run_candidacy_loop, f"redbolt leader {name!r}")
        atexit.register(self._at_exit)
        self._thread.start()

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until this process is the leader. Return whether it is the leader.

        The call keeps waiting while the servers are unreachable. After any other error, which is logged, the
        candidate tries again every second.

        Args:
            timeout: the maximum wait in seconds. None (the default): no limit.

        Raises:
            SetupError: the latest attempt was refused, for example because of a wrong password, and the
                candidate has never got the lock or found it taken. It keeps trying. Later refusals are only
                logged.
            Exception: the latest attempt raised this unexpected error. The candidate keeps trying.
        """
        timeout_s = None if timeout is None else seconds(timeout, "timeout", zero=True)
        if self._thread.is_alive():  # the thread does not exist in a forked child
            with self._leadership_condition:
                self._leadership_condition.wait_for(
                    lambda: self.leads or self._closed or self._failure, timeout_s
                )
            if not self._closed:
                self._raise_failure()
        return self.leads

    def step_down(self, pause: Seconds | None = None) -> None:
        """Give up leadership, and rejoin the election after a delay. Does nothing if not the leader.

        `leads` becomes false immediately. The lock is released after ``on_change(False)``. Unless it is
        called from ``on_change``, this method waits up to two seconds for the release.

        Because the wait is limited, a worker thread can call this method even if ``on_change(False)`` joins
        that thread. In asyncio, the ``await`` only waits for the release, so a sync callback can omit it.

        Args:
            pause: seconds to wait after the release before rejoining the election. None (the default): 5
                seconds, or the polling interval plus 2 seconds if ``sleep`` or ``retry`` makes that longer,
                so that other candidates have time to take over. If there is no other candidate, nobody leads
                during the pause.
        """
        if not self._thread.is_alive():  # the candidate is closed, or this is a forked child
            return
        with self._leadership_condition:
            lease = self._lease
            if self._resign(pause):
                self._leadership_changed.set()
                if not self._in_callback():
                    self._leadership_condition.wait_for(
                        lambda: self._unreleased_lease is not lease, STEP_DOWN_TIMEOUT
                    )

    def close(self) -> None:
        """Give up leadership and leave the election. Another candidate can take over at once."""
        self._leave_election()
        if self._unreleased_lease is not None and not self._in_callback():
            self._thread.join()

    def _at_exit(self) -> None:
        if self._pid == os.getpid():
            self._leave_election()
            # On Redis, wait even if this process is not the leader, because its thread may be acquiring the
            # lock right now.
            if self._unreleased_lease is not None or self._backend.is_redis:
                self._thread.join(STEP_DOWN_TIMEOUT)

    def _leave_election(self) -> None:
        self._closed = True
        self._leadership_changed.set()
        if (waiter := self._waiter) is not None:
            waiter.dismiss()
        with self._leadership_condition:
            self._leadership_condition.notify_all()

    def _in_callback(self) -> bool:
        return any(thread is not None and thread.is_current() for thread in (self._thread, self._watcher))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    # ---- methods that run in the background thread ----

    def _handle_lease_loss(self, lease: Lease, reason: str) -> None:
        _log.warning("leadership of %s was lost: %s", quoted(lease.key), reason)
        self._leadership_changed.set()
        if self._on_lost is not None:
            self._on_lost(lease, reason)

    def _run_candidacy_loop(self) -> None:
        error_guard = ErrorGuard(self._thread.name)
        while not self._closed:
            self._rejoin_delay = 0.0
            is_probe = self._needs_probe
            try:
                won = self.lock.acquire(blocking=False) if is_probe else self._acquire_term_lease()
            except Exception as error:
                self._note_failure(error)
            else:
                self._note_answer()
                if won:
                    self._unreleased_lease = self.lock._own_leases.get(ANY_OWNER)
                    with error_guard:
                        self._lead()
                    self._unreleased_lease = None
                elif self._backend.is_redis and not is_probe:  # the lock's retry count is exhausted
                    self._rejoin_delay = self.lock.retry.pause(1)
            with self._leadership_condition:
                self._leadership_condition.notify_all()
                self._leadership_condition.wait_for(lambda: self._closed, self._rejoin_delay)
        atexit.unregister(self._at_exit)

    def _acquire_term_lease(self) -> bool:
        """Wait for leadership, with a timeout. Return whether the lock was acquired."""
        caller = calling_thread()
        caller.on_new_waiter = self._may_wait
        try:
            return bool(
                self.lock.acquire(
                    blocking_timeout=_REDIS_ACQUIRE_TIMEOUT
                    if self._backend.is_redis
                    else _SESSION_ACQUIRE_TIMEOUT
                )
            )
        finally:
            caller.on_new_waiter = self._waiter = None

    def _may_wait(self, waiter: Waiter) -> bool:
        self._waiter = waiter
        return not self._closed

    def _lead(self) -> None:
        """Act as the leader until leadership is lost or given up, and then release the lock."""
        self._leadership_changed.clear()
        try:
            if not self._closed:
                self._run_term()
        finally:
            try:
                self.lock.release()
            except LockError as error:
                _log.debug("could not release the leader lock: %s", error)

    def _run_term(self) -> None:
        """Notify the application when a leadership term begins and ends."""
        callback_returned = threading.Event()
        self._watcher = ForegroundThread(
            lambda: self._watch_term(callback_returned), f"{self._thread.name} watcher"
        )
        # Hold the condition's mutex, so that the watcher thread cannot check `_lease` before it is set.
        with self._leadership_condition:
            self._watcher.start()
            self._lease = self.lock._own_leases.get(ANY_OWNER)
        failed = not self._notify(True)
        with self._leadership_condition:
            callback_returned.set()
            if failed:
                self.step_down()
        self._watcher.join()
        # Call on_change(False) even if the watcher thread already did, because on_change(True) may have
        # started work since then.
        self._notify(False)

    def _watch_term(self, callback_returned: threading.Event) -> None:
        """Wait until leadership ends, and call ``on_change(False)`` if ``on_change(True)`` still runs."""
        callback_returned.wait(CALLBACK_TIMEOUT)
        with self._leadership_condition:
            self._leadership_condition.notify_all()
        while not self._closed and self.leads:
            self._leadership_changed.wait()
            self._leadership_changed.clear()
        self._lease = None
        if not callback_returned.is_set():
            self._notify(False)

    def _notify(self, leads: bool) -> bool:
        """Call ``on_change``. Return False if it raised an exception."""
        try:
            if self._on_change is not None:
                self._on_change(leads)
        except BaseException:  # catch SystemExit too, which would otherwise silently end this thread
            _log.exception("the on_change callback of %r has failed", self)
            return False
        return True


@lists_options(LockBase, QuorumLock)
def leader(
    client: NodeLike | Iterable[NodeLike] | SessionClient,
    name: str | bytes,
    on_change: Callable[[bool], object] | None = None,
    **options: Unpack[LeaderKeywords],
) -> Leader:
    """Join a leader election among all processes that use the same name. One of them leads at a time.

        with redbolt.leader("redis://localhost:6379", "worker") as me:
            while me.wait():
                ...  # a short step of the leader's work

    A background thread campaigns for leadership, and does so again after losing it. A leader resigns when
    the interpreter exits. If it is killed, another process leads after 30 seconds at most.

    Candidates poll for the lock if it is in a SQL database, or on a Redis server without ``CLIENT TRACKING``.
    On such a Redis server, the polling interval grows to 3 seconds, which can delay a takeover by as much.
    Use ``sleep`` or ``retry`` to change the interval.

    ``on_change(True)`` may do the leader's work itself, for as long as the process leads. A concurrent
    ``on_change(False)`` call must then stop the work. That call comes at least half a second after leadership
    began, so short callbacks do not overlap. ``on_change(False)`` is called again before the lock is
    released, because a slow ``on_change(True)`` may have begun its work after the first call. If you stop the
    work with a flag, reset that flag at the start of ``on_change(True)``, not at its end. In asyncio, a
    callback that does the work must be ``async``, and ``close()`` first cancels it.

    At exit, the interpreter waits up to 2 seconds for ``on_change(False)``. If another thread, even a daemon
    thread, is still doing the leader's work, wait in that callback for its current step to finish.

    Args:
        client: the server, as for `redbolt.Lock`. With several servers, a quorum decides.
        name: the name of the election, which is the name of its lock.
        on_change: called as ``on_change(True)`` when this process begins to lead, and as ``on_change(False)``
            when it stops leading. After `Leader.close`, that call comes before another process can lead. The
            callback runs in a background thread. If ``on_change(True)`` is still running when leadership
            ends, ``on_change(False)`` is called in a second thread, and again when both have returned. If
            ``on_change(True)`` raises, the process steps down. An exception from either call is logged, and
            the lock is still released. The first call may come before `leader` has returned.
        **options: further options of `redbolt.Lock` or `redbolt.RedLock`, such as ``prefix`` or ``timeout``
            with ``renew=True`` for a different lease length. ``blocking``, ``blocking_timeout`` and
            ``thread_local`` do not apply; `Leader.wait` takes a timeout.

    Returns:
        A `Leader`; close it at the end, or use it in a ``with`` statement.

    Raises:
        ValueError, TypeError: an argument is invalid.
    """
    return Leader(client, name, on_change, **options)
