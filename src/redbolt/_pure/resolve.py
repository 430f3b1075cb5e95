"""Resolves a node to socket addresses. If a name server hangs, only the node that needs it is delayed."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from redbolt._base import process
from redbolt._base.background import start_helper
from redbolt._base.system import AF_UNIX
from redbolt.node import Node

__all__ = ["Address", "LookUp", "Resolver"]

Address: TypeAlias = tuple[int, Any]
"""Family and socket address. For a dialer, which resolves names itself: 0, and host and port or None."""


class LookUp:
    """One name lookup. ``addresses`` stays empty if it failed."""

    def __init__(self) -> None:
        self.done = False
        self.addresses: list[Address] = []
        self.error = ""


class Resolver:
    """The addresses of one node: known at once, or else looked up by a daemon thread that is never joined."""

    def __init__(self, node: Node, on_done: Callable[[], None], on_moved: Callable[[], None]) -> None:
        self._discovery = node.discovery
        self._on_moved = on_moved  # the server was found, at another address than before
        self._is_dialed = node.dialer is not None
        self._host = node.host
        self._port = node.port
        self._on_done = on_done
        self._asking: LookUp | None = None
        self._last: LookUp | None = None
        self._former: LookUp | None = None  # used if the next lookup finds nothing
        self._is_outdated = False  # a change was reported after the latest lookup began
        self._fixed = self._known_at_once(node)

    def addresses(self) -> LookUp:
        """Return the known addresses, or a lookup that is under way."""
        if self._fixed is not None:
            return self._fixed
        if self._last is not None and self._last.addresses:
            return self._last
        return self._ask()

    def has_moved_since(self, look_up: LookUp) -> bool:
        """Whether a server whose address is asked for was found elsewhere after this lookup."""
        latest = self._last or self._former
        if self._discovery is None or latest is None:
            return False
        return set(latest.addresses).isdisjoint(look_up.addresses)

    def refresh(self) -> None:
        """Look the name up again in the background: none of the addresses led to a server."""
        if self._fixed is None:
            self._ask()

    def follow_change(self) -> None:
        """Like `refresh`, but a lookup that is under way is followed by another, since it may be too old."""
        self._is_outdated = True
        self.refresh()

    def renew(self) -> None:
        """Look the name up again: it may lead to another server by now. New connections wait for that."""
        if self._fixed is None:
            self.forget()
            self._ask()

    def forget(self) -> None:
        """Look the name up before the next connection. The last result counts if that finds nothing."""
        self._former, self._last = self._last or self._former, None

    def after_fork(self) -> None:
        """Forget a thread that does not exist in the child process, and a server that may have changed."""
        self._asking = None
        if self._discovery is not None:
            self.forget()

    def _known_at_once(self, node: Node) -> LookUp | None:
        found = LookUp()
        found.done = True
        if self._is_dialed and node.discovery is None:
            found.addresses = [(0, None)]
            return found
        if node.path is not None and not self._is_dialed:
            found.addresses = [(AF_UNIX, node.path)]
            return found
        if node.discovery is not None:
            return None
        try:
            found.addresses = _ask_for(self._host, self._port, socket.AI_NUMERICHOST | socket.AI_NUMERICSERV)
        except (OSError, UnicodeError):
            return None
        return found

    def _ask(self) -> LookUp:
        asking = self._asking
        if asking is None or asking.done:
            asking = LookUp()
            if process.is_subinterpreter():  # it may have no threads, or must not leave one running
                self._look_up(asking)
                return asking
            try:
                start_helper(partial(self._look_up, asking), "redbolt-resolver")
                # Set last: an interrupt before this line must not leave a lookup without a thread.
                self._asking = asking
            except RuntimeError as error:  # no thread can be started
                asking.error = str(error)
                asking.done = True
        return asking

    def _look_up(self, asking: LookUp) -> None:
        self._is_outdated = False
        try:
            if self._discovery is not None:
                self._host, self._port = self._discovery.find()
            place = self._host, self._port
            asking.addresses = [(0, place)] if self._is_dialed else _ask_for(*place, 0)
        except (OSError, UnicodeError, LookupError) as error:
            asking.error = (error.strerror if isinstance(error, OSError) else None) or str(error)
        except Exception as error:  # of a credential provider, whose text may have a password
            asking.error = f"{type(error).__name__} was raised while asking for the server"
        self._finish(asking)

    def _finish(self, asking: LookUp) -> None:
        if not asking.addresses and self._last is None and self._former is not None:
            asking.addresses = self._former.addresses
        before = self._last or self._former
        if self._discovery is not None and before is not None and before.addresses != asking.addresses:
            self._on_moved()
        if asking.addresses:
            self._last = asking
        asking.done = True
        self._on_done()
        if self._is_outdated:
            self._ask()


def _ask_for(host: str, port: int, flags: int) -> list[Address]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
