"""Programs in their own network namespace: with few ports, or with a slow name server."""

from __future__ import annotations

import ctypes
import fcntl
import logging
import os
import socket
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import redbolt
from redbolt import Lock, NodesUnavailable, RedLock
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually
from tests.support.programs import main
from tests.support.timing_checks import timing_check

NO_NAMESPACE = 77
"""The exit code if the system does not let a program create a network namespace."""

_NEWNS, _NEWUSER, _NEWNET = 0x20000, 0x10000000, 0x40000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
TOLERANCE = 0.15 * SLACK


def enter_namespace(resolv: str = "") -> None:
    """Enter a new network namespace with only a loopback interface. ``resolv`` replaces resolv.conf, if
    given.
    """
    if sys.platform != "linux":
        print("only Linux has network namespaces", file=sys.stderr)
        sys.exit(NO_NAMESPACE)

    libc = ctypes.CDLL(None, use_errno=True)
    user, group = os.getuid(), os.getgid()
    if libc.unshare(_NEWNET | _NEWNS | (_NEWUSER if user else 0)):
        print(os.strerror(ctypes.get_errno()), file=sys.stderr)
        sys.exit(NO_NAMESPACE)
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control, 0x8914, struct.pack("16sH22x", b"lo", 0x1 | 0x40))  # SIOCSIFFLAGS: up, running
    if resolv:
        config = Path(f"/tmp/resolv.{os.getpid()}")
        config.write_text(resolv)
        libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None)
        status = libc.mount(
            bytes(config), os.path.realpath("/etc/resolv.conf").encode(), None, _MS_BIND, None
        )
        config.unlink()
        if status:
            print(os.strerror(ctypes.get_errno()), file=sys.stderr)
            sys.exit(NO_NAMESPACE)


class NameServer(threading.Thread):
    """A name server: resolves ``good.test``, reports that ``gone.test`` does not exist, and answers for
    ``slow.test`` only after ``may_reply`` is set.
    """

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.may_reply = threading.Event()
        self.queried_names: list[str] = []
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        self.start()

    def run(self) -> None:
        while True:
            query, peer = self._socket.recvfrom(512)
            threading.Thread(target=self._answer, args=(query, peer), daemon=True).start()

    def _answer(self, query: bytes, peer: Any) -> None:
        name, offset = "", 12
        while length := query[offset]:
            name += query[offset + 1 : offset + 1 + length].decode() + "."
            offset += length + 1
        is_ipv4 = query[offset + 1 : offset + 3] == b"\0\1"
        self.queried_names.append(name)
        if name == "slow.test.":
            self.may_reply.wait()
        known = name in ("good.test.", "slow.test.")
        record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\1" if known and is_ipv4 else b""
        flags = b"\x81\x80" if known else b"\x81\x83"
        counts = b"\0\1" + (b"\0\1" if record else b"\0\0") + b"\0\0\0\0"
        self._socket.sendto(query[:2] + flags + counts + query[12 : offset + 5] + record, peer)


def names(engine_kind: str) -> None:
    """The name of one of five nodes does not resolve, or not yet. The other nodes are not delayed."""
    enter_namespace("nameserver 127.0.0.1\noptions timeout:30 attempts:1\n")
    server = NameServer()
    with LocalNodes(5) as nodes:
        urls = [node.url for node in nodes]
        for bad in ("slow.test", "gone.test"):
            lock_urls = [*urls[:4], urls[4].replace("127.0.0.1", bad)]
            lock = RedLock(lock_urls, "name", 10, engine=engine_kind, node_timeout=2.0 * SLACK)
            for _ in range(20):
                started = time.monotonic()
                with lock:
                    pass
                with timing_check():
                    assert time.monotonic() - started < 2 * TOLERANCE
        unresolvable = Lock(
            urls[4].replace("127.0.0.1", "gone.test"), "name", engine=engine_kind, blocking=False
        )
        for _ in range(2):
            with pytest.raises(NodesUnavailable, match=r"resolve|not known"):
                unresolvable.acquire()
        slow = Lock(urls[4].replace("127.0.0.1", "slow.test"), "name", engine=engine_kind, node_timeout=0.2)
        started = time.monotonic()
        try:
            slow.acquire(blocking_timeout=0.3)
        except NodesUnavailable:
            with timing_check():
                assert time.monotonic() - started < 0.5 + TOLERANCE
        server.may_reply.set()
        assert slow.acquire(blocking_timeout=10 * SLACK)
        slow.release()
        all_five = RedLock(
            lock_urls[:4] + [urls[4].replace("127.0.0.1", "good.test")], "name", 10, engine=engine_kind
        )
        with all_five:
            pass
        redbolt.close()


def ports(engine_kind: str) -> None:
    """All local ports are in use: connecting fails with an error that says so, and open connections keep
    working.
    """
    enter_namespace()
    with LocalNodes(2) as nodes:
        held = Lock(nodes[0].url, "held", 10, engine=engine_kind)
        held.acquire()
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("60000 60003")
        taken = []
        while True:
            sock = socket.socket()
            try:
                sock.connect((nodes[1].host, nodes[1].port))
            except OSError:
                sock.close()
                break
            taken.append(sock)
        assert taken
        lock = Lock(nodes[1].url, "name", 10, engine=engine_kind)
        for _ in range(3):
            with pytest.raises(NodesUnavailable, match="assign requested address"):
                lock.acquire(blocking=False)
        held.extend(10)
        held.release()
        for sock in taken:
            sock.close()
        assert lock.acquire(blocking_timeout=10 * SLACK)
        lock.release()
        eventually(lambda: not lock.locked())
        redbolt.close()


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    main({"names": names, "ports": ports})
