"""A server is down, and its port is the only one that the system assigns to outgoing connections, so each
connect connects to itself. See `tests.redis.engine.test_self_connect`.
"""

from __future__ import annotations

import logging
import socket
from contextlib import closing
from pathlib import Path

import pytest

from redbolt import LockError
from tests.support.actors import Actors
from tests.support.clients import eventually
from tests.support.programs import main
from tests.support.programs.network_namespace import enter_namespace

PORT = 40_000


def can_bind() -> bool:
    """Whether a server can bind the port."""
    try:
        with socket.socket() as server:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind(("127.0.0.1", PORT))
            server.listen()
    except OSError:
        return False
    return True


def connect_to_self(engine_kind: str, api: str) -> None:
    """A connection to itself is reported as a refused connection, and the port is free again at once."""
    enter_namespace()
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{PORT} {PORT}")
    with socket.socket() as sock:  # check that a socket really connects to itself here
        sock.connect(("127.0.0.1", PORT))
        assert sock.getsockname() == sock.getpeername()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    with closing(Actors(api, engine_kind)) as actors:
        lock = actors.lock_on(f"redis://127.0.0.1:{PORT}")
        for _ in range(5):
            with pytest.raises(LockError, match="refused"):
                lock.acquire(blocking_timeout=0.2)
            eventually(can_bind, 1, "a server can bind the port")


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # an unreachable server is expected
    main({"connect_to_self": connect_to_self})
