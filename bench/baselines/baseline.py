"""Benchmark rows for the C baselines. Builds baseline.c, connects its sockets and packs its commands."""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import shlex
import socket
import struct
import subprocess
from array import array
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter_ns

import redis

from bench.harness.runner import LEASE_MS, Slice
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    DELETE_RECEIPT,
    REENTRANT_ACQUIRE,
    REENTRANT_RELEASE,
    RELEASE,
    Part,
)
from redbolt._redis.protocol.commands import Command as RedisCommand

__all__ = [
    "TOKEN",
    "Baseline",
    "Command",
    "ReentrantBaseline",
    "build",
    "connect",
    "fill_variant",
    "pack",
    "supported_variant",
    "to_c_command",
]

SOURCE = Path(__file__).with_name("baseline.c")
BUILD_DIR = SOURCE.parents[2] / "build" / "bench"
FLAGS = ("-std=c2x", "-D_GNU_SOURCE", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC")
TOKEN = b"0" * 32
MAX_CYCLES_PER_SECOND = 200_000
"""An upper bound on the cycle rate of one connection, used to size the buffer of durations."""


class Command(ctypes.Structure):
    """A RESP-encoded command, and the byte offset of the lock token in it (-1 if there is no token)."""

    _fields_ = (("bytes", ctypes.c_char_p), ("length", ctypes.c_int32), ("token_at", ctypes.c_int32))


class _Node(ctypes.Structure):
    _fields_ = (
        ("fd", ctypes.c_int32),
        ("taking_part", ctypes.c_int32),
        ("unanswered", ctypes.c_int32),
        ("reply_at", ctypes.c_int32),
        ("release", Command),
    )


class _Baseline(ctypes.Structure):
    _fields_ = (
        ("count", ctypes.c_int32),
        ("quorum", ctypes.c_int32),
        ("acquired", ctypes.c_int32),
        ("released", ctypes.c_int32),
        ("replies", ctypes.c_char * 32),
        ("acquire", Command),
        ("nodes", _Node * 16),
        ("random", ctypes.c_uint8 * 256),
        ("random_left", ctypes.c_int32),
        ("error", ctypes.c_char * 160),
    )


def build(build_dir: Path = BUILD_DIR, source: Path = SOURCE) -> Path:
    """Compile baseline.c (or another source) if it has changed, and return the path of the library."""
    command = [*shlex.split(os.environ.get("CC", "cc")), *FLAGS]
    build_inputs = source.read_bytes() + repr((command, platform.platform())).encode()
    library = build_dir / f"{source.stem}-{hashlib.sha256(build_inputs).hexdigest()[:16]}.so"
    if not library.exists():
        build_dir.mkdir(parents=True, exist_ok=True)
        temporary = library.with_suffix(f".{os.getpid()}")
        try:
            subprocess.run([*command, str(source), "-o", str(temporary)], check=True)
        except FileNotFoundError as error:
            error.add_note("the baseline needs a C compiler: install cc, or set the CC environment variable")
            raise
        temporary.replace(library)
    return library


def _load_library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(build()))
    library.baseline_run.argtypes = (
        ctypes.POINTER(_Baseline),
        ctypes.c_int64,
        ctypes.c_int64,
        ctypes.c_void_p,
    )
    library.baseline_run.restype = ctypes.c_int64
    if library.baseline_size() != ctypes.sizeof(_Baseline):
        raise RuntimeError("struct baseline has different sizes in baseline.c and baseline.py")
    return library


def pack(arguments: Sequence[bytes]) -> bytes:
    """Encode a command for the wire."""
    return b"*%d\r\n" % len(arguments) + b"".join(
        b"$%d\r\n%s\r\n" % (len(argument), argument) for argument in arguments
    )


def to_c_command(data: bytes, buffers: list[ctypes.Array[ctypes.c_char]]) -> Command:
    """Copy encoded commands into a buffer in which the C code can overwrite the lock token.

    The buffer is appended to ``buffers`` to keep it alive.
    """
    buffer = ctypes.create_string_buffer(data, len(data))
    buffers.append(buffer)
    return Command(ctypes.cast(buffer, ctypes.c_char_p), len(data), data.rfind(TOKEN))


def fill_variant(variant: Sequence[Part], *args: bytes) -> list[bytes]:
    """Return the arguments of a command variant, with ``args`` filled in."""
    return [args[part] if isinstance(part, int) else part for part in variant]


def connect(client: redis.Redis) -> socket.socket:
    """Open a blocking socket to the client's node, authenticated and with its database selected."""
    options = client.get_connection_kwargs()
    if options.get("ssl") or client.connection_pool.connection_class is redis.SSLConnection:
        raise ValueError("the baseline does not support TLS: use redis:// or unix:// URLs")
    if path := options.get("path"):
        sock = socket.socket(socket.AF_UNIX)
        sock.connect(path)
    else:
        address = (options.get("host", "localhost"), options.get("port", 6379))
        sock = socket.create_connection(address, timeout=5)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(True)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", 2, 0))
    handshake: list[list[str]] = []
    if options.get("password"):
        handshake.append(["AUTH", *filter(None, (options.get("username"), options["password"]))])
    if options.get("db"):
        handshake.append(["SELECT", str(options["db"])])
    for arguments in handshake:
        sock.sendall(pack([argument.encode() for argument in arguments]))
        if sock.recv(512) != b"+OK\r\n":
            raise ConnectionError(f"the server rejected the C baseline's {arguments[0]} command")
    return sock


def supported_variant(client: redis.Redis, command: RedisCommand, *args: bytes) -> Sequence[Part]:
    """Return the first command variant that the server supports, which is the variant that redbolt uses."""
    # The last variant loads the Lua script.
    client.execute_command(*fill_variant(command.variants[-1], *args))
    for variant in command.variants:
        try:
            client.execute_command(*fill_variant(variant, *args))
        except redis.ResponseError:
            continue
        return variant
    raise RuntimeError(f"the server supports no variant of the command {command.name!r}")


class Baseline:
    """Runs acquire/release cycles in C: a plain lock on one server, or a RedLock on several."""

    name = "C baseline"
    acquired = b"+OK\r\n"
    """The expected reply bytes for an acquire. ``?`` matches any byte."""
    released = b":1\r\n"

    def __init__(self, urls: Sequence[str], key: str) -> None:
        self._library = _load_library()
        self._baseline = _Baseline(
            count=len(urls),
            quorum=len(urls) // 2 + 1,
            acquired=len(self.acquired),
            released=len(self.acquired + self.released),
            replies=self.acquired + self.released,
        )
        self._buffers: list[ctypes.Array[ctypes.c_char]] = []
        self._sockets: list[socket.socket] = []
        self.release_command = ""
        for node, url in zip(self._baseline.nodes, urls, strict=False):
            with redis.Redis.from_url(url) as client:
                acquire, release = self.cycle_commands(client, key.encode())
                self._sockets.append(connect(client))
            node.fd = self._sockets[-1].fileno()
            self._baseline.acquire = to_c_command(b"".join(map(pack, acquire)), self._buffers)
            node.release = to_c_command(pack(release), self._buffers)
            self.release_command = self.release_command or release[0].decode()

    def cycle_commands(self, client: redis.Redis, key: bytes) -> tuple[list[list[bytes]], list[bytes]]:
        """Return the acquire commands (the same for all servers) and the release command for this server."""
        acquire = fill_variant(ACQUIRE.variants[0], key, TOKEN, b"%d" % LEASE_MS)
        return [acquire], fill_variant(supported_variant(client, RELEASE, key, TOKEN), key, TOKEN)

    def run(self, seconds: float, limit: int) -> Slice:
        """Run cycles for ``seconds``, at most ``limit`` of them."""
        capacity = min(limit, int(seconds * MAX_CYCLES_PER_SECOND) + 1)
        took_ns = array("q", bytes(8 * capacity))
        address, _ = took_ns.buffer_info()
        start = perf_counter_ns()
        completed = self._library.baseline_run(self._baseline, int(seconds * 1e9), capacity, address)
        elapsed_ns = perf_counter_ns() - start
        if completed < 0:
            raise RuntimeError(f"the baseline failed: {self._baseline.error.decode(errors='replace')}")
        return Slice(took_ns[:completed], completed / elapsed_ns * 1e9)

    def close(self) -> None:
        for sock in self._sockets:
            sock.close()


class ReentrantBaseline(Baseline):
    """Runs reentrant lock cycles in C, with the same scripts and the same unlock latch key as redbolt."""

    name = "C baseline, reentrant"
    acquired = b":?\r\n:1\r\n"

    def cycle_commands(self, client: redis.Redis, key: bytes) -> tuple[list[list[bytes]], list[bytes]]:
        channel, latch = b"redisson_lock__channel:{%s}" % key, b"redisson_unlock_latch:{%s}:0" % key
        acquire = (key, TOKEN, channel, b"%d" % LEASE_MS)
        release = (key, TOKEN, channel, latch, b"%d" % (2 * LEASE_MS))
        acquire_command = fill_variant(supported_variant(client, REENTRANT_ACQUIRE, *acquire), *acquire)
        release_command = fill_variant(supported_variant(client, REENTRANT_RELEASE, *release), *release)
        return [fill_variant(DELETE_RECEIPT.variants[0], latch), acquire_command], release_command
