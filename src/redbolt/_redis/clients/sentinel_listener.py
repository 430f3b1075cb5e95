"""Keeps asking each sentinel for the primary; see `redbolt._redis.clients.sentinel_state`.

The old primary may keep accepting writes: after a manual failover, it is demoted only seconds later.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Container
from contextlib import suppress
from typing import Final

from redis.exceptions import NoPermissionError, RedisError

from redbolt._base import process
from redbolt._base.background import BackgroundThread, call_in_foreground
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.greenlets import shut_down
from redbolt._base.interpreter import allows_daemon_threads
from redbolt._base.log import ErrorGuard
from redbolt._redis.clients.discovery import log_in_background
from redbolt._redis.clients.host_lists import Address
from redbolt._redis.clients.sentinel import Reply, SentinelPrimary, read_address
from redbolt._redis.clients.sentinel_health import SentinelHealth
from redbolt._redis.clients.sentinel_state import ANSWER_TTL_NS

__all__ = ["start_listeners", "stop_listeners"]

# The failover leader publishes +promoted-slave at once, but +switch-master only after all replicas follow.
_CHANNELS: Final = ("+switch-master", "+promoted-slave")
_POLL_INTERVAL: Final = 1.0
_PING_INTERVAL_NS: Final = 5_000_000_000  # so that no firewall drops an idle subscription
_RETRY_INTERVAL_NS: Final = 500_000_000  # from the start of a failed attempt, so no pause follows a timeout
_RECONNECT_INTERVAL_NS: Final = 5_000_000_000  # while a sentinel gives no winning answer
_GET_ADDRESS: Final = "+sentinel|get-master-addr-by-name"
_DENIED: Final = (
    "%s: a failover may be noticed late, and until then two clients can hold the same lock. On the sentinels,"
    " grant the ACL user %s"
)
_FAULTS: Final = (RedisError, OSError, ValueError, LookupError)


class _Listener:
    """A background thread with two connections to one sentinel: for its questions, and for events."""

    def __init__(self, primary: SentinelPrimary, sentinel: Address, health: SentinelHealth) -> None:
        self.thread = BackgroundThread(self._run, "redbolt-sentinel")
        self.primary = primary
        self._position = primary.sentinels.index(sentinel)
        self._health = health
        self._queries = primary.connection(sentinel, max_timeout=ANSWER_TTL_NS / 1e9)
        self._events = primary.connection(sentinel, max_timeout=_POLL_INTERVAL)
        self._reply: Reply | None = None  # the last one, if it named the winning address
        self._denied: set[str] = set()  # the missing permissions, as ACL rules
        self._heard_ns: int | None = None  # the last sign of life of the subscription, if there is one
        self._trusted_ns = now_ns()  # the last winning answer or reconnect
        self._is_stopped = False

    def _run(self) -> None:
        error_guard = ErrorGuard(f"the thread that listens to {self.primary.label}")
        while not self._is_stopped:
            retry_ns = now_ns() + _RETRY_INTERVAL_NS
            with error_guard, suppress(*_FAULTS):
                if self._ask() and not self._is_stopped:
                    self._warn_of_missing_permissions()
                    self._wait_for_event()
                    continue
            if self._reply is None and len(self.primary.sentinels) == 1:
                self._queries.disconnect()  # the address may also lead to an up-to-date sentinel
            self._reconnect_if_useless()
            sleep_until(retry_ns, unless=lambda: self._is_stopped)
        self._queries.disconnect()
        self._events.disconnect()

    def _reconnect_if_useless(self) -> None:
        """Reconnect periodically if this sentinel's answer is not the one in use, or if it gives none.

        Its address may now lead to another sentinel.
        """
        if now_ns() >= self._trusted_ns + _RECONNECT_INTERVAL_NS:
            self._trusted_ns = now_ns()
            self._queries.disconnect()
            self._heard_ns = None  # subscribe again, too

    def _ask(self) -> bool:
        """Report the sentinel's answer to the state. Return whether it names the winning address."""
        asked_ns = now_ns()
        state = self.primary.state
        reply, self._reply, current = self._reply, None, state.current
        still_wins = reply and current and reply.answer.address == current.address
        try:
            polled = self._poll() if still_wins else None
            if reply is None or polled != reply.answer.address or not reply.has_contact:
                reply = self.primary.query(self._queries, _GET_ADDRESS not in self._denied)
            elif self._health.rivals:  # they may be one server, which has a new run ID since the last reply
                reply = reply._replace(run_id=self.primary.query(self._queries).run_id)
        except Exception:
            self._health.note(self._position, None)
            raise
        if state.report(reply.answer, reply.has_contact, self._position, asked_ns):
            self._reply = reply
            self._trusted_ns = asked_ns
        self._health.note(self._position, reply)
        return self._reply is not None

    def _poll(self) -> Address | None:
        """Ask for the address alone, since the reply that has the epoch describes every service."""
        if _GET_ADDRESS not in self._denied:
            self._queries.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.primary.name)
            try:
                return read_address(self._queries)
            except NoPermissionError:
                self._denied.add(_GET_ADDRESS)
        return None

    def _wait_for_event(self) -> None:
        """Wait for one poll interval at most. Return at once after subscribing, as an event may be missed."""
        heard_ns, self._heard_ns = self._heard_ns, None
        if heard_ns is None:
            self._subscribe()
        elif self._events.can_read(_POLL_INTERVAL):
            self._events.read_response()
        elif now_ns() >= heard_ns + _PING_INTERVAL_NS:
            self._events.send_command("PING")
            self._events.read_response()  # or an event, which proves as much
        else:
            self._heard_ns = heard_ns
        self._heard_ns = self._heard_ns or now_ns()

    def _subscribe(self) -> None:
        self._events.disconnect()
        for channel in _CHANNELS:
            self._events.send_command("SUBSCRIBE", channel)
            try:
                self._events.read_response()
            except NoPermissionError as error:
                self._denied.add("+subscribe" if "'subscribe'" in str(error).lower() else f"&{channel}")

    def _warn_of_missing_permissions(self) -> None:
        """Warn once. After the first poll, which follows the subscription, all of them are known."""
        if self._denied and self.primary.state.claim_warning("permissions"):
            rules = " and ".join(sorted(self._denied, key=lambda rule: (rule.startswith("&"), rule)))
            log_in_background(logging.WARNING, _DENIED, self.primary.label, rules)

    def stop(self) -> None:
        """Tell the thread to end, and interrupt any blocked read."""
        self._is_stopped = True
        call_in_foreground(wake_sleepers)
        for connection in self._queries, self._events:
            with suppress(OSError):  # the connection is already closed
                shut_down(connection._sock, socket.SHUT_RDWR)


_listeners: dict[tuple[SentinelPrimary, Address], _Listener] = {}
_health: dict[SentinelPrimary, SentinelHealth] = {}  # lives as long as the primary's listeners


def start_listeners(primary: SentinelPrimary) -> None:
    """Start a listener for each of the primary's sentinels that has none.

    Raises:
        LookupError: this interpreter can never have listeners, so a lock would miss failovers.
    """
    if not allows_daemon_threads():
        raise LookupError(
            "Sentinel needs daemon threads, which this sub-interpreter forbids, as those of an"
            " InterpreterPoolExecutor do: lock in the main interpreter, or use a pool of threads or processes"
        )
    for sentinel in primary.sentinels:
        if (key := (primary, sentinel)) in _listeners:
            continue
        listener = _Listener(primary, sentinel, _health.setdefault(primary, SentinelHealth(primary)))
        if _listeners.setdefault(key, listener) is listener:  # threads may race
            try:
                listener.thread.start()
            except RuntimeError:  # no thread can be started: the next lookup tries again
                _listeners.pop(key, None)
                raise


def stop_listeners(keep: Container[object] = ()) -> None:
    """Stop the listeners of all primaries that are not in ``keep``."""
    stopped = [each for key in list(_listeners) if key[0] not in keep and (each := _listeners.pop(key, None))]
    for listener in stopped:
        _health.pop(listener.primary, None)
        listener.stop()
    end_ns = now_ns() + _RETRY_INTERVAL_NS
    for listener in stopped:
        listener.thread.join(max(0, end_ns - now_ns()) / 1e9)


process.on_fork(_listeners.clear)
process.on_fork(_health.clear)
