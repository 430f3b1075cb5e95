"""Test deployments: the servers of a lock, another client that can hold it, and threads that wait for it."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple, Self

import redbolt
from redbolt import Lock, ReentrantLock, ReleaseUnconfirmed

from .clients import LONG_NODE_TIMEOUT, SLACK, Client, HasAddress, eventually, raw
from .proxy import Direction, FaultProxy
from .requests import InBackground
from .resp import NIL, OK, command, error, push, reply_length
from .scripted_node import Peer, ScriptedNode
from .steps import Argv, Step, handshake, hang_up, unknown_command
from .timing_checks import TimingFailure, timing_check

__all__ = [
    "LOCK_TYPES",
    "NAME",
    "SERVER_LIMITATIONS",
    "Deployment",
    "LimitedServer",
    "OtherClient",
    "Outcome",
    "ProxiedDeployment",
    "command_calls",
    "release_with_retry",
    "stable_count",
    "take_and_release",
]

NAME = "name"
FOREIGN_TOKEN = "somebody else's"
LOCK_TYPES = {"Lock": 1, "RedLock": 5, "ReentrantLock": 1}
"""Each kind of lock, and its number of servers in the tests."""
FOREIGN_OWNER = "8743c9c0-0795-4907-87fd-6c719a6b4586:1"


class OtherClient:
    """A client of several servers that does not use the library; its connections stay open."""

    def __init__(self, servers: Sequence[HasAddress]) -> None:
        self._stack = ExitStack()
        self._clients = [self._stack.enter_context(Client(server)) for server in servers]

    def __enter__(self) -> OtherClient:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def ask(self, *commands: Sequence[Any]) -> list[bytes]:
        """Send commands to each server in one write; returns the replies of each server."""
        for client in self._clients:
            client.socket.sendall(b"".join(command(*argv) for argv in commands))
        return [self._replies(client, len(commands)) for client in self._clients]

    @staticmethod
    def _replies(client: Client, count: int) -> bytes:
        data, end = b"", 0
        while count:
            found = reply_length(data, end)
            if found is None:
                chunk = client.read()
                assert chunk, "the server has hung up"
                data += chunk
            else:
                end, count = found, count - 1
        return data


class Outcome(NamedTuple):
    """The result of an acquire."""

    granted: bool
    took: float
    """The duration of the acquire, in seconds."""
    at: float
    """When the acquire ended, by ``time.monotonic()``."""


def release_with_retry(lock: Lock | ReentrantLock) -> None:
    """Release a lock, and retry if the request times out on a slow machine."""
    while True:
        try:
            lock.release()
        except ReleaseUnconfirmed:
            continue
        return


def take_and_release(lock: Lock | ReentrantLock, **arguments: Any) -> Outcome:
    """Acquire a lock, and release it immediately if that succeeded."""
    started = time.monotonic()
    granted = lock.acquire(**arguments)
    at = time.monotonic()
    if granted:
        left = lock.left()
        with timing_check():
            assert lock.held
        try:
            release_with_retry(lock)
        except redbolt.LockLost as error:
            if time.monotonic() - at < left:
                raise
            raise TimingFailure("the lease ran out before its release") from error
    assert lock.lease is None
    return Outcome(granted, at - started, at)


def command_calls(server: HasAddress, *names: str) -> int:
    """The number of times a server has run these commands since its statistics were last reset."""
    stats = raw(server, "INFO", "commandstats")
    return sum(int(stats.get(f"cmdstat_{name.lower()}", {"calls": 0})["calls"]) for name in names)


def ttl_queries(server: HasAddress) -> int:
    """Count the PTTL commands of key trackers. The queue script also runs PTTL, but together with TIME, so
    the TIME calls are subtracted.
    """
    stats = raw(server, "INFO", "commandstats")
    queries, joins = (int(stats.get(f"cmdstat_{name}", {"calls": 0})["calls"]) for name in ("pttl", "time"))
    return queries - joins


def stable_count(count: Callable[[], int]) -> int:
    """Wait until a count does not change any more, and return it. A request ends when a quorum has replied,
    while other servers may still run the command.
    """
    last = -1
    while last != (last := count()):
        time.sleep(0.03 * SLACK)
    return last


class Deployment:
    """The servers of one kind of lock, for one kind of engine, and another client that can hold the lock.

    Args:
        lock_type: the kind of lock, from `LOCK_TYPES`.
        engine_kind: the kind of engine.
        servers: real servers; the lock uses as many of them as `LOCK_TYPES` says.
        urls: the URLs that the library uses; default: those of the servers.
        classes: the API classes, such as `Actors.classes`; default: those for threads.
    """

    def __init__(
        self,
        lock_type: str,
        engine_kind: str,
        servers: Sequence[HasAddress],
        urls: Sequence[str] | None = None,
        classes: Any = redbolt,
    ) -> None:
        self.lock_type, self.engine_kind, self.classes = lock_type, engine_kind, classes
        self.servers = list(servers)[: LOCK_TYPES[lock_type]]
        self.urls = [server.url for server in self.servers] if urls is None else list(urls)
        self.other_client = OtherClient(self.servers)
        self.other_client.ask(["CONFIG", "RESETSTAT"])
        self.writes = 0
        """The number of times that the other client has acquired or renewed the lock."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.other_client.__exit__()

    def in_order(self) -> list[HasAddress]:
        """The servers in the order in which waiters query them."""
        address = [redbolt.Node.from_url(url).address for url in self.urls]
        return [self.servers[index] for index in sorted(range(len(address)), key=address.__getitem__)]

    # ---- helpers that use redbolt ----

    def lock(
        self, name: str = NAME, timeout: float = 10, classes: Any = None, **options: Any
    ) -> Lock | ReentrantLock:
        """A lock. It polls so rarely that a waiter gets the lock only after a notification."""
        classes = classes or self.classes
        options = {"sleep": 60.0, "engine": self.engine_kind, **options}
        if self.lock_type == "RedLock":
            options.setdefault("node_timeout", LONG_NODE_TIMEOUT)
            return classes.RedLock(self.urls, name, timeout, **options)
        return getattr(classes, self.lock_type)(self.urls[0], name, timeout, **options)

    def ttl_query_count(self) -> int:
        """The highest number of TTL queries that any one server has received."""
        return max(map(ttl_queries, self.servers))

    def waiter(self, lock: Lock | ReentrantLock | None = None, **arguments: Any) -> InBackground[Outcome]:
        """Start a thread that acquires the lock; returns when its first attempt has failed and it waits."""
        before = self.ttl_query_count()
        acquiring = lock or self.lock()
        waiting = InBackground(lambda: take_and_release(acquiring, **arguments))
        eventually(lambda: self.ttl_query_count() > before, what="the waiter listens for notifications")
        return waiting

    # ---- helpers that act as another client ----

    def take(self, ttl_ms: int | None = 20_000, name: str = NAME, token: str = FOREIGN_TOKEN) -> None:
        """Atomically make the other client the holder, overwriting any current holder."""
        expiry = () if ttl_ms is None else ("PX", ttl_ms)
        self.writes += 1
        if self.lock_type != "ReentrantLock":
            self.other_client.ask(["SET", name, token, *expiry])
            return
        expire = [] if ttl_ms is None else [["PEXPIRE", name, ttl_ms]]
        owner = FOREIGN_OWNER if token == FOREIGN_TOKEN else f"{FOREIGN_OWNER}{token}"
        self.other_client.ask(["MULTI"], ["DEL", name], ["HSET", name, owner, 1], *expire, ["EXEC"])

    def renew(self, ttl_ms: int = 20_000, name: str = NAME) -> None:
        """Set a new TTL."""
        self.writes += 1
        self.other_client.ask(["PEXPIRE", name, ttl_ms])

    def free(self, name: str = NAME, publish: bool = True) -> float:
        """Release the lock as another library's client would. Return the time just before the release."""
        started = time.monotonic()
        if self.lock_type == "ReentrantLock" and publish:
            channel = f"redisson_lock__channel:{{{name}}}"
            self.other_client.ask(["MULTI"], ["DEL", name], ["PUBLISH", channel, 0], ["EXEC"])
        else:
            self.other_client.ask(["DEL", name])
        return started


class ProxiedDeployment(Deployment):
    """A `Deployment` whose servers can become unreachable."""

    def __init__(
        self, lock_type: str, engine_kind: str, servers: Sequence[HasAddress], **options: Any
    ) -> None:
        self._stack = ExitStack()
        self.proxies = [
            self._stack.enter_context(FaultProxy(server)) for server in list(servers)[: LOCK_TYPES[lock_type]]
        ]
        super().__init__(lock_type, engine_kind, servers, [proxy.url for proxy in self.proxies], **options)

    def __exit__(self, *error: object) -> None:
        super().__exit__()
        self._stack.close()

    def disconnect(self) -> None:
        """Reset the connections and refuse new ones."""
        for proxy in self.proxies:
            proxy.refuse()
            proxy.reset_connections()

    def hold(self, direction: Direction = "both") -> None:
        """Make the proxies buffer all data instead of forwarding it."""
        for proxy in self.proxies:
            proxy.hold(direction)

    def clear_faults(self) -> None:
        """End the faults and deliver the data that was held."""
        for proxy in self.proxies:
            proxy.clear_faults()


class LimitedServer:
    """A scripted server that stores one lock and lacks a feature.

    Args:
        background: its replies to the handshake.

    Attributes:
        taken: whether the lock is held; True at first.
    """

    def __init__(self, background: Callable[[Argv], bytes | Step | None]) -> None:
        self.taken = True
        self.subscribers: list[Peer] = []
        self.node = ScriptedNode(answer=self._answer, background=background)

    def _answer(self, argv: Argv) -> bytes | Step:
        name = argv[0].upper()
        if any(argument.startswith(b"redbolt_queue:") for argument in argv):
            return b"+watch 0 1\r\n" if b"join" in argv else b":0\r\n"
        if name in (b"SET", b"EVALSHA", b"EVAL"):
            if b"NX" not in argv and not any(b"hset" in argument for argument in argv) and name != b"EVALSHA":
                self.taken = False
                return b":1\r\n"
            if name == b"EVALSHA":
                return error("NOSCRIPT none")
            if self.taken:
                return NIL if name == b"SET" else b":0\r\n"
            self.taken = True
            return OK if name == b"SET" else b":1\r\n"
        if name == b"PTTL":
            return b":20000\r\n" if self.taken else b":-2\r\n"
        if name == b"SUBSCRIBE":
            return Step("subscribe", lambda peer: self._subscribe(peer, argv[1]))
        if name == b"TYPE":
            return b"+none\r\n"
        return unknown_command(argv)

    def _subscribe(self, peer: Peer, channel: bytes) -> None:
        self.subscribers.append(peer)
        peer.send(push("subscribe", channel, 1))

    def publish(self, channel: str) -> None:
        for peer in self.subscribers:
            peer.send(push("message", channel, 0))

    def __enter__(self) -> LimitedServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.node.close()


def is_tracking(argv: Argv) -> bool:
    return [argument.upper() for argument in argv[:2]] == [b"CLIENT", b"TRACKING"]


SERVER_LIMITATIONS: dict[str, tuple[Callable[[Argv], bytes | Step | None], bool]] = {
    # Each value is (the handshake handler, whether clients can subscribe to channels with RESP3).
    "no HELLO": (lambda argv: unknown_command(argv) if argv[0] == b"HELLO" else handshake(argv), False),
    "no RESP3": (
        lambda argv: error("NOPROTO no") if argv[0] == b"HELLO" else handshake(argv),
        False,
    ),
    "no CLIENT": (lambda argv: unknown_command(argv) if argv[0] == b"CLIENT" else handshake(argv), True),
    "no TRACKING": (
        lambda argv: error("ERR unknown subcommand") if is_tracking(argv) else handshake(argv),
        True,
    ),
    "hangs up on HELLO": (lambda argv: hang_up() if argv[0] == b"HELLO" else handshake(argv), False),
    "hangs up on TRACKING": (lambda argv: hang_up() if is_tracking(argv) else handshake(argv), True),
}
