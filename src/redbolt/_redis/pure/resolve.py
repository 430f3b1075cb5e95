"""Resolves a node to socket addresses. If a name server hangs, only the node that needs it is delayed.

Counterparts: _core/node_state.pxi.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from redbolt._base import process
from redbolt._base.background import start_helper_thread
from redbolt._base.clock import now_ns
from redbolt._base.system import AF_UNIX
from redbolt._redis.clients.discovery import log_moved_host
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.contract import HEALTH_CHECK_IDLE_NS, PRIMARY_TTL_NS

__all__ = ["Address", "Lookup", "Resolver"]

_NUMERIC_FLAGS = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
_lookup_numbers = itertools.count(1)
type Address = tuple[int, Any]
"""An address family and a socket address. If the client's own connection class connects, it resolves names
itself, so the family is 0 and the address is (host, port) or None.
"""


class Lookup:
    """One name lookup. ``addresses`` stays empty if it failed."""

    def __init__(self) -> None:
        self.done = False
        self.addresses: list[Address] = []
        self.error = ""
        self.begun_ns = now_ns()
        self.number = next(_lookup_numbers)
        self.address_version = 0  # the resolver's count of address changes when this lookup finished


class Resolver:
    """Resolves one node's addresses. IP addresses and Unix socket paths need no lookup. Other lookups run in
    a daemon thread that is never joined.

    Addresses are cached until they may be outdated; see rule 21 of `redbolt._redis.engine.contract`.
    """

    def __init__(self, node: Node, on_done: Callable[[], None], on_moved: Callable[[], None]) -> None:
        self._discovery = node.discovery
        self._on_moved = on_moved  # called when the server's address has changed
        self._uses_connector = node.dialer is not None
        self._host = node.host
        self._port = node.port
        self._on_done = on_done
        self._running_lookup: Lookup | None = None
        self._cached: Lookup | None = None
        self._fallback: Lookup | None = None  # the previous result, used if the next lookup fails
        self._newest_success: Lookup | None = None
        self._is_outdated = False  # a change was reported after the latest lookup began
        self._moves = 0  # the number of calls of `note_move`
        self._address_version = 0
        self._primary_version = 0  # lookups with a lower version found a primary that has been replaced
        self.failed_over_ns = 0  # when the primary was last replaced
        # Until this time, further DNS changes do not cause connections to be replaced.
        self._dns_cooldown_end_ns = 0
        self._static = self._resolve_static(node) if node.discovery is None else None

    def addresses(self, is_connected: Callable[[], bool]) -> Lookup:
        """Return the addresses for a new connection, or a lookup that is under way."""
        if self._static is not None:
            return self._static
        if (last := self._cached) is not None and is_connected():
            return last
        if self._discovery is None:
            self.invalidate()
        elif last is not None and now_ns() < last.begun_ns + PRIMARY_TTL_NS:
            return last
        return self._start_lookup()

    def last_result(self) -> Lookup | None:
        """Return the addresses to use while a lookup is slow or fails. A primary that has failed has none."""
        return self.cached_dns_result() or self._cached

    def cached_dns_result(self) -> Lookup | None:
        """Return a host name's cached addresses."""
        return (self._cached or self._fallback) if self._discovery is None else None

    @property
    def address_version(self) -> int:
        """How often the server's address has changed."""
        return self._address_version

    def has_moved_since(self, lookup: Lookup) -> bool:
        """Return whether the server's address has changed since this lookup."""
        return lookup.address_version != self._address_version

    def has_failed_over_since(self, lookup: Lookup) -> bool:
        """Return whether this lookup found a primary that a failover has replaced."""
        return lookup.done and lookup.address_version < self._primary_version

    def refresh(self) -> None:
        """Look up the address again in the background."""
        if self._static is None:
            self._start_lookup()

    def resolve_after_change(self) -> None:
        """Like `refresh`, but run a second lookup if one is in progress, because its result may be
        outdated.
        """
        self._is_outdated = True
        self.refresh()

    def note_move(self, is_failover: bool = True) -> None:
        """Discard the addresses and their connections, and start a lookup."""
        self._moves += 1
        self._cached = self._fallback = self._newest_success = None
        self._address_version += 1
        if is_failover:
            self._primary_version = self._address_version
            self.failed_over_ns = now_ns()
        self._on_moved()
        self._on_done()
        self.resolve_after_change()

    def rediscover(self) -> None:
        """Like `invalidate`, but start the lookup immediately if the node uses discovery."""
        self.invalidate()
        if self._discovery is not None:
            self._start_lookup()

    def invalidate(self) -> None:
        """Force a lookup before the next connection. The previous result is kept in case the lookup fails."""
        self._fallback, self._cached = self._cached or self._fallback, None

    def after_fork(self) -> None:
        """Discard the parent's lookup thread, and the cached address, which may be outdated."""
        self._running_lookup = None
        self.invalidate()

    def _resolve_static(self, node: Node) -> Lookup | None:
        found = Lookup()
        found.done = True
        if self._uses_connector:
            found.addresses = [(0, None)]
        elif node.path is not None:
            found.addresses = [(AF_UNIX, node.path)]
        else:
            with suppress(OSError, UnicodeError):
                found.addresses = _getaddrinfo(node.host, node.port, _NUMERIC_FLAGS)
        return found if found.addresses else None

    def _start_lookup(self) -> Lookup:
        lookup = self._running_lookup
        if lookup is None or lookup.done:
            lookup = Lookup()
            # A subinterpreter may not allow threads, and must not leave one running.
            if process.is_subinterpreter():
                self._look_up(lookup)
                return lookup
            try:
                start_helper_thread(partial(self._look_up, lookup), "redbolt-resolver")
                # Set last: an interrupt before this line must not leave a lookup without a thread.
                self._running_lookup = lookup
            except RuntimeError as error:  # no thread can be started
                lookup.error = str(error)
                lookup.done = True
                return self._fallback or lookup
        return lookup

    def _look_up(self, lookup: Lookup) -> None:
        moves = None
        while moves != self._moves:  # a result from before a move may be the old address
            moves = self._moves
            lookup.addresses = []
            self._query(lookup)
        self._finish(lookup)

    def _query(self, lookup: Lookup) -> None:
        self._is_outdated = False
        try:
            if self._discovery is not None:
                self._host, self._port = self._discovery.find()
            address = self._host, self._port
            lookup.addresses = [(0, address)] if self._uses_connector else _getaddrinfo(*address, 0)
        except (OSError, UnicodeError, LookupError) as error:
            lookup.error = (error.strerror if isinstance(error, OSError) else None) or str(error)
        except Exception as error:
            # Omit the message, because a credential provider's error may contain a password.
            lookup.error = f"{type(error).__name__} was raised while looking up the server's address"

    def _finish(self, lookup: Lookup) -> None:
        # Threads that connect at once may each start a lookup. A slow one must not restore an old address.
        if (newest := self._newest_success) is not None and newest.number > lookup.number:
            lookup.addresses = newest.addresses
        elif lookup.addresses:
            self._newest_success = lookup

        if not lookup.addresses and self._cached is None and self._fallback is not None:
            lookup.addresses = self._fallback.addresses
        before = self._cached or self._fallback
        version_before = self._address_version
        moved_from = None
        if before is not None and set(before.addresses) <= set(lookup.addresses):
            # Keep the order, so that the same address is tried first.
            lookup.addresses = list(dict.fromkeys(before.addresses + lookup.addresses))
        elif before and lookup.addresses:
            moved_from = before
            if self._discovery is not None or now_ns() >= self._dns_cooldown_end_ns:
                self._address_version += 1
                self._dns_cooldown_end_ns = now_ns() + HEALTH_CHECK_IDLE_NS
                self._on_moved()
        lookup.address_version = self._address_version
        if lookup.addresses:
            self._cached = lookup
        if lookup.address_version != version_before:
            self._on_done()  # invalidate connections to the old server before any thread uses the new one
        lookup.done = True
        self._on_done()
        if self._is_outdated:
            self._start_lookup()
        if moved_from is not None and self._discovery is None:
            log_moved_host((self._host, self._port), _hosts_and_ports(moved_from), _hosts_and_ports(lookup))


def _hosts_and_ports(lookup: Lookup) -> frozenset[tuple[str, int]]:
    return frozenset(address[:2] for _, address in lookup.addresses)


def _getaddrinfo(host: str, port: int, flags: int) -> list[Address]:
    # Pass no keywords: mocks such as HTTPretty's give the parameters other names.
    found = socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM, 0, flags)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
