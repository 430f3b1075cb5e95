"""Servers whose address must be looked up, because it changes."""

from __future__ import annotations

from typing import Any, Final, Protocol

import redis

from redbolt._clients.dialer import Dialer

__all__ = ["PLAIN_HANDSHAKE", "Discovery", "Login"]

_LIBRARY_INFO: Final = ["driver_info"] if hasattr(redis, "DriverInfo") else ["lib_name", "lib_version"]
PLAIN_HANDSHAKE: Final[dict[str, Any]] = {"protocol": 2, **dict.fromkeys(_LIBRARY_INFO)}
"""Arguments with which redis-py sends neither HELLO nor CLIENT SETINFO, which cost round trips."""


class Discovery(Protocol):
    """Knows how to find the server of a node. Comparable and hashable: equal ones lead to the same server."""

    @property
    def label(self) -> str:
        """The target of the lookup, for messages, without credentials."""

    @property
    def identity(self) -> tuple[str, int]:
        """A value that is the same for the same server, and does not change with its address."""

    @property
    def is_cluster(self) -> bool:
        """Whether each key has a server of its own, so that `find` cannot name one."""

    def find(self) -> tuple[str, int]:
        """Ask for the host and the port of the server. Blocks, so it is called in threads of its own.

        Raises:
            LookupError: it cannot be found at the moment; the text says why.
        """


class Login(Protocol):
    """The part of a `redbolt.Node` that is needed to connect to any server of its group."""

    @property
    def username(self) -> str | None: ...
    @property
    def password(self) -> str | None: ...
    @property
    def dialer(self) -> Dialer | None: ...
    @property
    def discovery(self) -> Discovery | None: ...
    def scrubbed(self, text: str) -> str: ...
