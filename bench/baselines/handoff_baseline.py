"""C baselines for the hand-off benchmark. Builds handoff.c, connects its sockets and encodes its commands."""

from __future__ import annotations

import ctypes
import socket
import struct
from array import array
from collections.abc import Sequence
from pathlib import Path

import redis

from bench.baselines.baseline import (
    TOKEN,
    Command,
    build,
    connect,
    fill_variant,
    pack,
    supported_variant,
    to_c_command,
)
from bench.baselines.handoff_board import CELL_COUNT, Board
from bench.harness.lock_adapters import LEASE
from redbolt._redis.protocol.commands import ACQUIRE, RELEASE

__all__ = ["NOTIFICATION_METHODS", "SOURCE", "Baseline"]

SOURCE = Path(__file__).with_name("handoff.c")
NOTIFICATION_METHODS = {"message": "pub/sub + SET", "list": "BLPOP + SET"}
"""Maps each notification method to the title of its row."""
NOTIFICATION_TIMEOUT = 30
"""The timeout for receiving a release notification, in seconds."""
PAYLOAD = b"1"


class _Node(ctypes.Structure):
    _fields_ = (
        ("fd", ctypes.c_int32),
        ("unanswered", ctypes.c_int32),
        ("expected", ctypes.c_int32),
        ("yes", ctypes.c_int32),
        ("line_length", ctypes.c_int32),
        ("line", ctypes.c_char * 32),
        ("release", Command),
        ("release_and_notify", Command),
    )


class _Contender(ctypes.Structure):
    _fields_ = (
        ("number", ctypes.c_int32),
        ("count", ctypes.c_int32),
        ("quorum", ctypes.c_int32),
        ("notify_fd", ctypes.c_int32),
        ("acquire", Command),
        ("before_wait", Command),
        ("notification", Command),
        ("nodes", _Node * 16),
        ("retries", ctypes.c_int64),
        ("error", ctypes.c_char * 160),
    )


def _load_library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(build(source=SOURCE)))
    library.handoff_run.argtypes = (ctypes.POINTER(_Contender), ctypes.c_void_p, ctypes.c_void_p)
    library.handoff_run.restype = ctypes.c_int64
    if library.handoff_size() != ctypes.sizeof(_Contender):
        raise RuntimeError("struct contender has different sizes in handoff.c and handoff_baseline.py")
    return library


class Baseline:
    """A contender implemented in C. It is notified through its own channel or list on the first server.

    Args:
        notify_method: the notification method, a key of `NOTIFICATION_METHODS`.
    """

    def __init__(self, urls: Sequence[str], key: str, number: int, notify_method: str) -> None:
        self._library = _load_library()
        self._contender = _Contender(number=number, count=len(urls), quorum=len(urls) // 2 + 1)
        self._buffers: list[ctypes.Array[ctypes.c_char]] = []
        self._sockets: list[socket.socket] = []
        name = key.encode()
        own_channel, other_channel = (f"{key}:{number}".encode() for number in (number, 1 - number))
        acquire = fill_variant(ACQUIRE.variants[0], name, TOKEN, b"%d" % (1000 * LEASE))
        self._contender.acquire = self._to_c_command(pack(acquire))
        notify = pack([b"PUBLISH" if notify_method == "message" else b"RPUSH", other_channel, PAYLOAD])
        for index, url in enumerate(urls):
            node = self._contender.nodes[index]
            with redis.Redis.from_url(url) as client:
                release = pack(fill_variant(supported_variant(client, RELEASE, name, TOKEN), name, TOKEN))
                self._sockets.append(connect(client))
                node.fd = self._sockets[-1].fileno()
                node.release = self._to_c_command(release)
                node.release_and_notify = self._to_c_command(release + (b"" if index else notify))
                if index == 0:
                    self._listen(client, notify_method, own_channel)

    def _listen(self, client: redis.Redis, notify_method: str, own_channel: bytes) -> None:
        """Prepare the connection that receives the notifications."""
        sock = connect(client)
        self._sockets.append(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", NOTIFICATION_TIMEOUT, 0))
        self._contender.notify_fd = sock.fileno()
        if notify_method == "message":
            sock.sendall(pack([b"SUBSCRIBE", own_channel]))
            expected = b"*3\r\n$9\r\nsubscribe\r\n$%d\r\n%s\r\n:1\r\n" % (len(own_channel), own_channel)
            if (received := sock.recv(len(expected), socket.MSG_WAITALL)) != expected:
                raise ConnectionError(f"unexpected reply to SUBSCRIBE: {received!r}")
            self._contender.notification = self._to_c_command(pack([b"message", own_channel, PAYLOAD]))
        else:
            self._contender.before_wait = self._to_c_command(pack([b"BLPOP", own_channel, b"0"]))
            self._contender.notification = self._to_c_command(pack([own_channel, PAYLOAD]))

    def _to_c_command(self, data: bytes) -> Command:
        return to_c_command(data, self._buffers)

    @property
    def retries(self) -> int:
        """The number of acquire attempts that failed to reach a quorum after a release notification."""
        return int(self._contender.retries)

    def run(self, board: Board) -> array[int]:
        """Alternate with the other contender. Return the latency of each received hand-off but the first."""
        took_ns = array("q", bytes(8 * (board.last + 1)))
        address, _ = took_ns.buffer_info()
        cells = (ctypes.c_int64 * CELL_COUNT).from_buffer(board.map)
        try:
            completed = self._library.handoff_run(self._contender, ctypes.addressof(cells), address)
        finally:
            del cells
        if completed < 0:
            raise RuntimeError(f"the baseline failed: {self._contender.error.decode(errors='replace')}")
        return took_ns[:completed]

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()
