"""The base class of the sync and asyncio candidates in a leader election."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from redbolt._base import events
from redbolt._base.arguments import Seconds, seconds
from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.clock import now_ns
from redbolt._base.connected import Connected, check_ignored_defaults, without_defaults
from redbolt._base.retry import Retry
from redbolt._locks.backends import backend_of, servers_of
from redbolt._locks.holders.labels import call_site_label
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.clients.client_types import SessionClient
from redbolt._redis.clients.node import NodeLike
from redbolt._services.jobs.options import LEADER_INHERITED_OPTIONS, leader_options
from redbolt.errors import LockError, SetupError, quoted

__all__ = ["CALLBACK_TIMEOUT", "STEP_DOWN_TIMEOUT", "LeaderBase"]

_log = logging.getLogger("redbolt")
CALLBACK_TIMEOUT: Final = 0.5
"""How many seconds to wait for ``on_change(True)`` to return before calling ``on_change(False)`` anyway."""
STEP_DOWN_TIMEOUT: Final = 2.0
"""How many seconds ``step_down`` and the exit handler wait for the lock to be released. The wait is bounded
because ``on_change`` may never return.
"""
_ERROR_BACKOFF: Final = 1.0  # backoff in seconds after an error
# Like any waiter, a new candidate retries an outage quickly, and logs it only after a second.
_QUIET_START_NS: Final = 1_000_000_000
_START_BACKOFF: Final = 0.1
_OUTAGE_LOG_INTERVAL_NS: Final = 60_000_000_000
# After stepping down, wait this many seconds beyond the longest polling interval, so another candidate wins.
_REJOIN_MARGIN: Final = 2.0
_STANDBY_RETRY: Final = Retry(backoff=1.5, max_delay=3.0)  # back off, because a standby may poll for months


class LeaderBase(OptionGuardMixin):
    """A candidate in a leader election among all processes that use the same name.

    Attributes:
        lock: the lock that the leader holds.
    """

    _for_tasks = False
    _init_marker_attribute = "_failure"

    def __init__(
        self,
        client: NodeLike | Iterable[NodeLike] | SessionClient,
        name: str | bytes,
        on_change: Callable[[bool], Any] | None,
        options: Mapping[str, Any],
    ) -> None:
        if on_change is not None and not callable(on_change):
            raise TypeError(f"on_change must be callable or None, not {type(on_change).__name__}")
        self._backend = backend_of(client)
        # Check for unused `connect` defaults now, before `leader_options` adds options of its own.
        if isinstance(client, Connected):
            given = {**options, "on_lost": vars(self).get("_on_lost", options.get("on_lost"))}
            client = without_defaults(client, LEADER_INHERITED_OPTIONS)
            check_ignored_defaults(client, self._backend.lock_types()[servers_of(client)[1]], given)
            client = without_defaults(client)
        options = leader_options(options)
        if self._backend.is_redis and "sleep" not in options and options.get("retry") is None:
            options["retry"] = _STANDBY_RETRY
        servers, type_name = servers_of(client)
        self.lock: Any = self._backend.lock_types(self._for_tasks)[type_name](servers, name, **options)
        # Make `holder` report the user's call site instead of a line in redbolt's background thread or task.
        self.lock._token_label = call_site_label("leader")
        self._on_change = on_change
        # Remember the pid to detect a forked child, which inherits the exit handlers but is not the leader.
        self._pid = os.getpid()
        self._lease: Lease | None = None
        self._rejoin_delay = 0.0  # seconds to wait after this term of leadership before the next attempt
        self._failure: Exception | None = None  # the latest attempt's error, if `wait` should raise it
        self._started_ns = now_ns()
        self._was_answered = False  # whether the servers have ever granted the lock, or said that it is taken
        self._quiet_until_ns = 0  # set by each warning of an outage before that answer
        events.probing[id(self.lock)] = self.lock

    def __repr__(self) -> str:
        return f"<Leader {quoted(self.lock.name)}, {'leads' if self.leads else 'does not lead'}>"

    @property
    def leads(self) -> bool:
        """Whether this process is the leader now, by the local clock. Check it before each step of work."""
        lease = self._lease
        return lease is not None and lease.held

    def _resign(self, pause: Seconds | None = None) -> bool:
        """Stop leading, and set the delay before the next attempt. Return whether this process was the
        leader.
        """
        delay = self._default_rejoin_delay() if pause is None else seconds(pause, "pause", zero=True)
        if not self.leads:
            return False
        self._rejoin_delay = delay
        self._lease = None
        return True

    def _default_rejoin_delay(self) -> float:
        """Return a delay that lets a polling candidate take over, whether it uses the default retry settings
        or this candidate's settings.
        """
        retry: Retry = self.lock.retry if self._backend.is_redis else _STANDBY_RETRY
        max_interval = retry.delay if retry.backoff is None else retry.max_delay
        return max(max_interval, _STANDBY_RETRY.max_delay) + _REJOIN_MARGIN

    @property
    def _needs_probe(self) -> bool:
        """Whether the next attempt must not block, since a blocking one hides that the servers answer."""
        return self._failure is not None or not self._was_answered

    def _note_answer(self) -> None:
        if self._quiet_until_ns and not self._was_answered:
            _log.info("the servers of lock %s are available again", quoted(self.lock.name))
        self._failure = None
        self._was_answered = True
        events.probing.pop(id(self.lock), None)

    def _note_failure(self, error: Exception) -> None:
        """Log a failed attempt, and save the error for `wait` to raise, unless it is a temporary outage.

        A refusal counts as an outage if the same setup has worked before, as in a switchover.
        """
        is_unexpected = not isinstance(error, LockError)
        is_outage = not is_unexpected and not isinstance(error, SetupError)
        if is_outage and not self._was_answered:
            is_new = now_ns() < self._started_ns + _QUIET_START_NS
            if is_new or now_ns() < self._quiet_until_ns:
                self._rejoin_delay = _START_BACKOFF if is_new else _ERROR_BACKOFF
                self._failure = None
                return
            if self._quiet_until_ns and events.observers:  # by now a waiter would have given up
                began_ns = self._quiet_until_ns - _OUTAGE_LOG_INTERVAL_NS
                events.report("failed", self.lock, began_ns, error=error, even_if_probing=True)
            self._quiet_until_ns = now_ns() + _OUTAGE_LOG_INTERVAL_NS

        self._rejoin_delay = _ERROR_BACKOFF
        _log.warning(
            "cannot join the leader election: %s", error, exc_info=is_unexpected and self._failure is None
        )
        is_wrong_setup = isinstance(error, SetupError) and not self._was_answered
        self._failure = error if is_unexpected or is_wrong_setup else None

    def _raise_failure(self) -> None:
        if (error := self._failure) is not None:
            raise error.with_traceback(None)
