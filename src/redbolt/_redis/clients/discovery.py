"""What the lookups of a server whose address can change share, as for a Sentinel-managed primary."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from redbolt._base import process
from redbolt._base.background import BackgroundThread, call_in_foreground
from redbolt._redis.clients.dialer import Dialer
from redbolt._redis.clients.host_lists import Address, format_addresses

__all__ = [
    "PLAIN_HANDSHAKE", "ConnectionSettings", "Discovery", "log_in_background", "log_moved_host",
    "log_new_primary",
]  # fmt: skip

PLAIN_HANDSHAKE: Final[dict[str, Any]] = {"protocol": 2, "driver_info": None}
"""Arguments with which redis-py sends neither HELLO nor CLIENT SETINFO, which cost round trips."""

_log = logging.getLogger("redbolt")
_LOG_TIMEOUT_S: Final = 0.05
_logged_hosts: dict[Address, frozenset[Address]] = {}  # the last addresses that were logged for each


def log_new_primary(label: str, old: Iterable[Address], new: Iterable[Address]) -> None:
    """Log a change of primary."""
    addresses = format_addresses(sorted(old)), format_addresses(sorted(new))
    log_in_background(logging.INFO, "%s: the primary has changed from %s to %s", label, *addresses)


def log_in_background(level: int, message: str, *arguments: object) -> None:
    """Log from any thread. A slow handler does not hold up a lookup or a listener."""
    if _log.getEffectiveLevel() > level:  # `isEnabledFor` may wait for the logging module's lock
        return
    log = partial(_log.log, level, message, *arguments)
    if process.patched_by() or process.is_subinterpreter():
        call_in_foreground(log)
        return
    with suppress(RuntimeError):  # no thread can be started
        (thread := BackgroundThread(log, "redbolt-log")).start()
        thread.join(_LOG_TIMEOUT_S)


def log_moved_host(host: Address, old: Iterable[Address], new: frozenset[Address]) -> None:
    """Log that a host name has other addresses, unless another engine has already found them."""
    logged = _logged_hosts.get(host)
    _logged_hosts[host] = new
    if new != logged:
        log_new_primary(format_addresses([host]), old, new)


class Discovery(Protocol):
    """Looks up the current address of a node. Instances are hashable, and equal ones find the same server."""

    @property
    def label(self) -> str:
        """The text that identifies the server in error and log messages. It contains no credentials."""

    @property
    def identity(self) -> tuple[str, int]:
        """A key that identifies the server, and stays the same when its address changes."""

    @property
    def is_cluster(self) -> bool:
        """Whether the server depends on the key, in which case `find` cannot return an address."""

    def find(self) -> tuple[str, int]:
        """Look up the host and port of the server. This blocks, so it runs in a separate thread.

        Raises:
            LookupError: the server cannot be found at the moment; the message says why.
        """


class ConnectionSettings(Protocol):
    """The credentials and settings of a `redbolt.Node` that are needed to connect to any of its servers."""

    @property
    def username(self) -> str | None: ...
    @property
    def password(self) -> str | None: ...
    @property
    def dialer(self) -> Dialer | None: ...
    @property
    def discovery(self) -> Discovery | None: ...
    def scrubbed(self, text: str) -> str: ...
