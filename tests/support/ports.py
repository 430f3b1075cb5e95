"""Allocates ports and reuses them only much later, so that a pending undo never reaches a later test's
server.
"""

from __future__ import annotations

import os
import random
import socket

__all__ = ["free_port", "ports"]

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_WORKER_PORTS = range(2_000 + _WORKER, 20_000, _WORKERS)

ports = iter(random.sample(_WORKER_PORTS, len(_WORKER_PORTS)) * 10)
"""Ports below the ephemeral range and the range of LocalNodes. Another process may be using some of them."""


def free_port() -> int:
    """The next port that is not in use."""
    for port in ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return port
    raise OSError("no port is left")
