"""Reports when Sentinel promotes another server to primary.

The old primary may keep accepting writes: after a manual failover, it is demoted only seconds later.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from typing import Any, Final

import redis
from redis.exceptions import NoPermissionError, RedisError

from redbolt._base import process
from redbolt._base.background import BackgroundThread, call_in_foreground, start_helper_thread
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.greenlets import shut_down
from redbolt._base.log import ErrorGuard
from redbolt._clients.sentinel import SentinelPrimary
from redbolt._clients.tls_session_tickets import ignore_tls_tickets

__all__ = ["stop_watchers", "watch"]

_SWITCH_CHANNEL: Final = "+switch-master"
_PROMOTION_CHANNEL: Final = "+promoted-slave"
"""The failover leader publishes this event at once, but +switch-master only after all replicas follow."""
_PING_INTERVAL: Final = 5.0  # seconds without a message before the sentinel is pinged
_RETRIES_PER_INTERVAL: Final = 10  # how often a sentinel may be asked again just after its announcement
_FAST_RETRY_PERIOD_NS: Final = 10_000_000_000  # by then, the sentinels have usually demoted the old primary
_BACKOFF: Final = 0.5  # seconds to wait after trying all sentinels, before trying them again


class _FailoverWatcher:
    """A background thread that subscribes to failover events on one of a primary's sentinels."""

    def __init__(self, primary: SentinelPrimary, on_failover: Callable[[], object]) -> None:
        self._primary = primary
        self._on_failover = on_failover
        self._is_stopped = False
        self._pubsub: Any = None
        self._fast_retry_end_ns = 0
        self._thread = BackgroundThread(self._run, "redbolt-sentinel")

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def _run(self) -> None:
        error_guard = ErrorGuard(f"the thread that listens to {self._primary.label}")
        while not self._is_stopped:
            for address in self._primary.ordered_sentinels():
                # On an error, try the next sentinel.
                with error_guard, suppress(RedisError, OSError, ValueError):
                    self._listen(address)
                if self._is_stopped:
                    return
            sleep_until(now_ns() + int(_BACKOFF * 1e9), unless=lambda: self._is_stopped)

    def _listen(self, address: tuple[str, int]) -> None:
        try:
            self._subscribe(address, _PROMOTION_CHANNEL, _SWITCH_CHANNEL)
        except NoPermissionError as error:
            self._primary.warn_missing_permission(error.with_traceback(None))
            self._subscribe(address, _SWITCH_CHANNEL)

    def _subscribe(self, address: tuple[str, int], *channels: str) -> None:
        host, port = address
        options = {"socket_timeout": _PING_INTERVAL, **self._primary.settings(), "decode_responses": True}
        client = ignore_tls_tickets(redis.Redis(host=host, port=port, **options))
        with client, client.pubsub() as pubsub:
            self._pubsub = pubsub
            pubsub.subscribe(*channels)
            timeouts = 0
            while not self._is_stopped and timeouts < 2:
                message = self._next_message(address)
                timeouts = timeouts + 1 if message is None else 0
                if message is None:
                    pubsub.ping()
                elif self._may_be_failover(message):
                    self._fast_retry_end_ns = now_ns() + _FAST_RETRY_PERIOD_NS
                    self._announce(address)

    def _next_message(self, address: tuple[str, int]) -> dict[str, Any] | None:
        """Wait one ping interval for a message; return None if there is none.

        Meanwhile, ask the sentinel again if it did not answer the lookups after its announcement.
        """
        steps = _RETRIES_PER_INTERVAL if now_ns() < self._fast_retry_end_ns else 1
        for _ in range(steps):
            message: dict[str, Any] | None = self._pubsub.get_message(timeout=_PING_INTERVAL / steps)
            if message is not None or self._is_stopped:
                return message
            if self._primary.pop_failed_lookup():
                with suppress(RuntimeError):  # no thread can be started
                    start_helper_thread(partial(self._announce_again, address), "redbolt-discovery")
        return None

    def _announce(self, address: tuple[str, int]) -> None:
        self._primary.record_failover(address)
        self._on_failover()

    def _announce_again(self, address: tuple[str, int]) -> None:
        # While this sentinel is silent, a lookup could follow an outdated one back to the old primary.
        if self._primary.ask_reporter_again(address) and not self._is_stopped:
            self._announce(address)

    def _may_be_failover(self, message: dict[str, Any]) -> bool:
        if message["type"] == "subscribe":  # a failover may have happened before the subscription
            return bool(message["channel"] == _SWITCH_CHANNEL)
        subject = str(message["data"]).rpartition(" @ ")[2]  # a replica event ends with "@ <primary>"
        return subject.startswith(f"{self._primary.name} ")

    def stop(self) -> None:
        """Stop the thread, interrupting any blocked read."""
        self._is_stopped = True
        call_in_foreground(wake_sleepers)
        connection = getattr(self._pubsub, "connection", None)
        sock = getattr(connection, "_sock", None)
        if sock is not None:
            try:
                shut_down(sock, socket.SHUT_RDWR)
            except OSError:
                pass  # the connection is already closed
        self._thread.join(_BACKOFF)


_watchers: dict[SentinelPrimary, _FailoverWatcher] = {}


def watch(primary: SentinelPrimary, on_failover: Callable[[], object]) -> None:
    """Call ``on_failover()`` whenever the primary may have changed. Does nothing if it is already watched."""
    if primary not in _watchers:
        watcher = _FailoverWatcher(primary, on_failover)
        # If threads race, only the winner starts a listener.
        if _watchers.setdefault(primary, watcher) is watcher:
            try:
                watcher.start()
            except RuntimeError:  # no thread can be started: the next search for the primary tries again
                _watchers.pop(primary, None)
                raise


def stop_watchers(keep: Container[object] = ()) -> None:
    """Stop the listener threads of all primaries that are not in ``keep``."""
    for primary in list(_watchers):
        if primary not in keep and (watcher := _watchers.pop(primary, None)) is not None:
            watcher.stop()


process.on_fork(_watchers.clear)
