"""Renews a lease in a Redis Cluster, and switches servers when the key's slot moves."""

from __future__ import annotations

from typing import Any

from redbolt._base.clock import now_ns
from redbolt._redis.engine.contract import (
    Renewal,
    WakeEvent,
)
from redbolt._redis.engine.drivers import Request
from redbolt._redis.engine.script_refusals import has_known_refusal
from redbolt._redis.engine.settings import Grant, Settings
from redbolt._redis.engine.topology import SlotRouter
from redbolt._redis.protocol.quorum import GRANTED, UNDECIDED, renewal_ttl_ms, validity_end_ns

__all__ = ["SlotRenewal"]


class SlotRenewal:
    """The renewal of a lease, on the server that has its slot; see `redbolt._redis.engine.Renewal`."""

    def __init__(
        self,
        engine: SlotRouter,
        key: bytes,
        token: bytes,
        settings: Settings,
        until_ns: int,
        wake_event: WakeEvent | None,
    ) -> None:
        self._engine = engine
        self._key = key
        self._token = token
        self._settings = settings
        self._until_ns = until_ns
        self._wake_event = wake_event
        self._max_validity_ns: int | None = None
        self._is_paused = self.is_stopped = False
        self._failures = 0  # the failure count on this server at the last `has_new_failure` call
        self._inner: Renewal

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def begin(self, grant: Grant) -> None:
        """Have the server's engine renew the lease."""
        self._inner = self._engine.inner.renew(
            self._key, self._token, self._settings, grant, self._until_ns, self._wake_event
        )
        self._failures = 0

    def reroute(self) -> None:
        """Move the renewal to the server that now owns the key's slot."""
        before = self._inner
        if self.is_stopped or before.lost:
            return
        valid_until_ns = before.valid_until_ns
        until_ns = self._until_ns
        self.begin(before)

        # Repeat the holder's calls that reached only the old renewal while the new one was being created.
        if before.valid_until_ns < valid_until_ns:
            self._inner.shorten(before.valid_until_ns)
        if self._until_ns != until_ns:
            self._inner.bound(self._until_ns)
        if self._max_validity_ns is not None:
            self._inner.note_unanswered(self._max_validity_ns)
        self._copy_pause()
        before.stop()
        if self.is_stopped:  # another thread has called `stop` in the meantime
            self._inner.stop()

    def _copy_pause(self) -> None:
        """Pause the new renewal if the holder has paused this one. The holder may resume it at any point."""
        is_paused = False
        while is_paused != self._is_paused:
            is_paused = not is_paused
            if is_paused:
                self._inner.pause()
            else:
                self._inner.resume()

    def has_new_failure(self) -> bool:
        """Return whether any renewal has failed since the last call."""
        failures, self._failures = self._failures, self._inner.failed
        return self._failures > failures and not (self.is_stopped or self._is_paused or self._inner.lost)

    def renew_inline(self) -> None:
        """Renew the lease in the calling thread, with the TTL that the engine would have used."""
        lease_ms, quorum, drift_ns, node_timeout_ns, _, command, _ = self._settings
        # Take the start time here: if the request is split by key, `votes` only has the last part's
        # start time.
        started_ns = now_ns()
        length_ms = renewal_ttl_ms(started_ns, lease_ms, drift_ns, self._until_ns)
        if command is None or length_ms <= 0:
            return

        votes = self._engine.votes()
        args = self._token, b"%d" % length_ms
        request = Request(votes, command, self._key, args, quorum, node_timeout_ns)
        valid_until_ns = validity_end_ns(started_ns, length_ms, drift_ns)
        self._send(request)
        # The script keeps a longer TTL, which the holder may have set in the meantime.
        has_set_ttl = valid_until_ns > self._inner.valid_until_ns
        if command.fallback is not None and has_known_refusal(votes):
            has_set_ttl = True
            self._send(request._replace(command=command.fallback))
            if votes.verdict == UNDECIDED and votes.maybe_written:
                self.note_unanswered(valid_until_ns - started_ns)
        if votes.verdict == GRANTED and has_set_ttl and not self.is_stopped:
            self._inner.note(started_ns, length_ms, min(valid_until_ns, self._until_ns))

    def _send(self, request: Request) -> None:
        self._engine.inner.request(*request)
        # Do not wait for the migration, because other leases are also due.
        self._engine.retry_request(request, migration_wait_ns=0)

    def stop(self) -> None:
        """Stop renewing."""
        self.is_stopped = True
        self._inner.stop()

    def pause(self) -> None:
        """Suspend renewals until `resume` is called."""
        self._is_paused = True
        self._inner.pause()

    def resume(self) -> None:
        """Resume renewals."""
        self._is_paused = False
        self._inner.resume()

    def shorten(self, valid_until_ns: int) -> None:
        """Shorten the validity, also if `reroute` replaces the renewal during this call."""
        shortened = None
        while shortened is not self._inner:
            shortened = self._inner
            shortened.shorten(valid_until_ns)

    def note_unanswered(self, max_validity_ns: int) -> None:
        """Limit the validity of later renewals to ``max_validity_ns``."""
        self._max_validity_ns = (
            max_validity_ns if self._max_validity_ns is None else min(max_validity_ns, self._max_validity_ns)
        )
        self._inner.note_unanswered(max_validity_ns)

    def bound(self, until_ns: int) -> None:
        """Set the deadline for holding the lease."""
        self._until_ns = until_ns
        self._inner.bound(until_ns)
