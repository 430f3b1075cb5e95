"""Reports when Sentinel promotes another server to primary.

The old primary may keep accepting writes: after a manual failover, it is demoted only seconds later.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Any, Final

import redis
from redis.exceptions import NoPermissionError, RedisError

from redbolt._base import process
from redbolt._base.background import Background, in_foreground
from redbolt._base.clock import now_ns, sleep_until, wake_sleepers
from redbolt._base.greenlets import shut_down
from redbolt._base.log import Survivor
from redbolt._clients.sentinel import SentinelPrimary
from redbolt._clients.tickets import ignoring_tickets

__all__ = ["end_watches", "watch"]

_SWITCHED: Final = "+switch-master"
_PROMOTED: Final = "+promoted-slave"
"""The failover leader publishes this event at once, but +switch-master only after all replicas follow."""
_SILENCE: Final = 5.0  # seconds without a message before the sentinel is pinged
_BACKOFF: Final = 0.5  # seconds to wait after trying all sentinels, before trying them again


class _Watch:
    """A background thread that subscribes to failover events on one of a primary's sentinels."""

    def __init__(self, primary: SentinelPrimary, on_switch: Callable[[], object]) -> None:
        self._primary = primary
        self._on_switch = on_switch
        self._is_over = False
        self._listening: Any = None
        self._thread = Background(self._run, "redbolt-sentinel")

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def _run(self) -> None:
        survivor = Survivor(f"the thread that listens to {self._primary.label}")
        while not self._is_over:
            for address in self._primary.in_order():
                # On an error, try the next sentinel.
                with survivor, suppress(RedisError, OSError, ValueError):
                    self._listen(address)
                if self._is_over:
                    return
            sleep_until(now_ns() + int(_BACKOFF * 1e9), unless=lambda: self._is_over)

    def _listen(self, address: tuple[str, int]) -> None:
        try:
            self._subscribe(address, _PROMOTED, _SWITCHED)
        except NoPermissionError as refusal:
            self._primary.lacks_right(refusal.with_traceback(None))
            self._subscribe(address, _SWITCHED)

    def _subscribe(self, address: tuple[str, int], *channels: str) -> None:
        host, port = address
        options = {"socket_timeout": _SILENCE, **self._primary.settings(), "decode_responses": True}
        client = ignoring_tickets(redis.Redis(host=host, port=port, **options))
        with client, client.pubsub() as pubsub:
            self._listening = pubsub
            pubsub.subscribe(*channels)
            silences = 0
            while not self._is_over and silences < 2:
                message = pubsub.get_message(timeout=_SILENCE)
                silences = silences + 1 if message is None else 0
                if message is None:
                    pubsub.ping()
                elif self._may_be_switch(message):
                    self._primary.switched(address)
                    self._on_switch()

    def _may_be_switch(self, message: dict[str, Any]) -> bool:
        if message["type"] == "subscribe":  # a failover may have happened before the subscription
            return bool(message["channel"] == _SWITCHED)
        about = str(message["data"]).rpartition(" @ ")[2]  # a replica event ends with "@ <primary>"
        return about.startswith(f"{self._primary.name} ")

    def end(self) -> None:
        """Stop the thread, interrupting any blocked read."""
        self._is_over = True
        in_foreground(wake_sleepers)
        connection = getattr(self._listening, "connection", None)
        reading = getattr(connection, "_sock", None)
        if reading is not None:
            try:
                shut_down(reading, socket.SHUT_RDWR)
            except OSError:
                pass  # the connection is already closed
        self._thread.join(_BACKOFF)


_watches: dict[SentinelPrimary, _Watch] = {}


def watch(primary: SentinelPrimary, on_switch: Callable[[], object]) -> None:
    """Call ``on_switch()`` whenever the primary may have changed. Does nothing if it is already watched."""
    if primary not in _watches:
        made = _Watch(primary, on_switch)
        if _watches.setdefault(primary, made) is made:  # if threads race, only the winner starts a listener
            try:
                made.start()
            except RuntimeError:  # no thread can be started: the next search for the primary tries again
                _watches.pop(primary, None)
                raise


def end_watches(keep: Container[object] = ()) -> None:
    """Stop the listener threads of all primaries that are not in ``keep``."""
    for primary in list(_watches):
        if primary not in keep and (ended := _watches.pop(primary, None)) is not None:
            ended.end()


process.on_fork(_watches.clear)
