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
from tests.support.time_checks import check_of_time

NO_ISLAND = 77
"""The exit code if the system does not let a program create a network namespace."""

_NEWNS, _NEWUSER, _NEWNET = 0x20000, 0x10000000, 0x40000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
E = 0.15 * SLACK


def leave(resolv: str = "") -> None:
    """Enter a new network namespace with only a loopback interface. ``resolv`` replaces resolv.conf, if
    given.
    """
    if sys.platform != "linux":
        print("only Linux has network namespaces", file=sys.stderr)
        sys.exit(NO_ISLAND)

    libc = ctypes.CDLL(None, use_errno=True)
    user, group = os.getuid(), os.getgid()
    if libc.unshare(_NEWNET | _NEWNS | (_NEWUSER if user else 0)):
        print(os.strerror(ctypes.get_errno()), file=sys.stderr)
        sys.exit(NO_ISLAND)
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asks:
        fcntl.ioctl(asks, 0x8914, struct.pack("16sH22x", b"lo", 0x1 | 0x40))  # SIOCSIFFLAGS: up, running
    if resolv:
        mine = Path(f"/tmp/resolv.{os.getpid()}")
        mine.write_text(resolv)
        libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None)
        done = libc.mount(bytes(mine), os.path.realpath("/etc/resolv.conf").encode(), None, _MS_BIND, None)
        mine.unlink()
        if done:
            print(os.strerror(ctypes.get_errno()), file=sys.stderr)
            sys.exit(NO_ISLAND)


class NameServer(threading.Thread):
    """A name server: resolves ``good.test``, reports that ``gone.test`` does not exist, and answers for
    ``slow.test`` only after ``let_go`` is set.
    """

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.let_go = threading.Event()
        self.asked: list[str] = []
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        self.start()

    def run(self) -> None:
        while True:
            question, peer = self._socket.recvfrom(512)
            threading.Thread(target=self._answer, args=(question, peer), daemon=True).start()

    def _answer(self, question: bytes, peer: Any) -> None:
        name, at = "", 12
        while length := question[at]:
            name += question[at + 1 : at + 1 + length].decode() + "."
            at += length + 1
        is_ipv4 = question[at + 1 : at + 3] == b"\0\1"
        self.asked.append(name)
        if name == "slow.test.":
            self.let_go.wait()
        known = name in ("good.test.", "slow.test.")
        record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4\x7f\0\0\1" if known and is_ipv4 else b""
        flags = b"\x81\x80" if known else b"\x81\x83"
        counts = b"\0\1" + (b"\0\1" if record else b"\0\0") + b"\0\0\0\0"
        self._socket.sendto(question[:2] + flags + counts + question[12 : at + 5] + record, peer)


def names(engine_kind: str) -> None:
    """The name of one of five nodes does not resolve, or not yet. The other nodes are not delayed."""
    leave("nameserver 127.0.0.1\noptions timeout:30 attempts:1\n")
    server = NameServer()
    with LocalNodes(5) as nodes:
        urls = [node.url for node in nodes]
        for bad in ("slow.test", "gone.test"):
            some = [*urls[:4], urls[4].replace("127.0.0.1", bad)]
            lock = RedLock(some, "name", 10, engine=engine_kind, node_timeout=2.0 * SLACK)
            for _ in range(20):
                started = time.monotonic()
                with lock:
                    pass
                with check_of_time():
                    assert time.monotonic() - started < 2 * E
        alone = Lock(urls[4].replace("127.0.0.1", "gone.test"), "name", engine=engine_kind, blocking=False)
        for _ in range(2):
            with pytest.raises(NodesUnavailable, match=r"resolve|not known"):
                alone.acquire()
        slow = Lock(urls[4].replace("127.0.0.1", "slow.test"), "name", engine=engine_kind, node_timeout=0.2)
        started = time.monotonic()
        try:
            slow.acquire(blocking_timeout=0.3)
        except NodesUnavailable:
            with check_of_time():
                assert time.monotonic() - started < 0.5 + E
        server.let_go.set()
        assert slow.acquire(blocking_timeout=10 * SLACK)
        slow.release()
        all_five = RedLock(
            some[:4] + [urls[4].replace("127.0.0.1", "good.test")], "name", 10, engine=engine_kind
        )
        with all_five:
            pass
        redbolt.close()


def ports(engine_kind: str) -> None:
    """All local ports are in use: connecting fails with an error that says so, and open connections keep
    working.
    """
    leave()
    with LocalNodes(2) as nodes:
        held = Lock(nodes[0].url, "held", 10, engine=engine_kind)
        held.acquire()
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("60000 60003")
        taken = []
        while True:
            one = socket.socket()
            try:
                one.connect((nodes[1].host, nodes[1].port))
            except OSError:
                one.close()
                break
            taken.append(one)
        assert taken
        lock = Lock(nodes[1].url, "name", 10, engine=engine_kind)
        for _ in range(3):
            with pytest.raises(NodesUnavailable, match="assign requested address"):
                lock.acquire(blocking=False)
        held.extend(10)
        held.release()
        for one in taken:
            one.close()
        assert lock.acquire(blocking_timeout=10 * SLACK)
        lock.release()
        eventually(lambda: not lock.locked())
        redbolt.close()


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    main({"names": names, "ports": ports})
