"""Servers whose address has to be asked for, because it changes."""

from __future__ import annotations

from typing import Protocol

__all__ = ["Discovery"]


class Discovery(Protocol):
    """Knows how to find the server of a node. Comparable and hashable: equal ones lead to the same server."""

    @property
    def label(self) -> str:
        """What is looked for, for messages, without credentials."""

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
