"""Faults of a server or its connection, with one interface: a test starts a fault, checks, and ends it.

with Field(nodes, of=5, bad=2, fault="paused", engine_kind="native") as field:
    lock = field.lock("name", timeout=10)
    field.strike()
    ...
    field.heal()
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Any

import redbolt
from redbolt.local import LocalNode, LocalNodes

from .actors import Actors
from .all_nodes import ask_all
from .clients import SLACK
from .proxy import FaultProxy
from .resp import NIL, OK, command, push, reply_length
from .scripted import ScriptedNode
from .steps import Argv
from .time_checks import check_of_time

T = 0.05 * SLACK
"""The time limit per node, in seconds, that `Field.lock` sets."""
E = 0.15 * SLACK
"""Tolerance in seconds for delays of the machine."""


@contextmanager
def paused(*nodes: LocalNode) -> Iterator[None]:
    """Pause these servers during the block."""
    for node in nodes:
        node.pause()
    try:
        yield
    finally:
        for node in nodes:
            node.resume()


class Bad:
    """A node that can fail; ``server`` is None if there is no real server behind it."""

    server: LocalNode | None
    url: str
    reachable = True  # whether its server runs commands while it fails

    def __init__(self, server: LocalNode) -> None: ...

    def strike(self) -> None: ...

    def heal(self) -> None: ...

    def close(self) -> None: ...


class BadServer(Bad):
    def __init__(self, server: LocalNode) -> None:
        self.server = server
        self.url = server.url


class Paused(BadServer):
    """The process is stopped: connections are accepted, but commands run only after it continues."""

    reachable = False

    def strike(self) -> None:
        self.server.pause()  # type: ignore[union-attr]

    def heal(self) -> None:
        self.server.resume()  # type: ignore[union-attr]


class Killed(BadServer):
    """The process is killed, and starts again without data."""

    reachable = False

    def strike(self) -> None:
        self.server.kill()  # type: ignore[union-attr]

    def heal(self) -> None:
        if not self.server.alive:  # type: ignore[union-attr]
            self.server.start(empty=True)  # type: ignore[union-attr]


class Emptied(Killed):
    """The process was killed and restarted without data."""

    reachable = True

    def strike(self) -> None:
        super().strike()
        super().heal()


class BadLink(Bad):
    def __init__(self, server: LocalNode) -> None:
        self.server = server
        self.proxy = FaultProxy(server)
        self.url = self.proxy.url

    def heal(self) -> None:
        self.proxy.heal()

    def close(self) -> None:
        self.proxy.close()


class Sliced(BadLink):
    """Data arrives a few bytes at a time."""

    def strike(self) -> None:
        self.proxy.slice(16, 0.0002, "up")
        self.proxy.slice(1, 0.0005, "down")


class Cut(BadLink):
    """The connection is reset in the middle of the next reply, after the command was executed."""

    def strike(self) -> None:
        self.proxy.cut_reply(2)


class Lost(BadLink):
    """The next reply is lost, and so are all later replies on that connection."""

    def strike(self) -> None:
        self.proxy.drop_reply()


class Partitioned(BadLink):
    """No data passes; it is delivered when the fault ends."""

    reachable = False

    def strike(self) -> None:
        self.proxy.hold()


class Refused(BadLink):
    """Open connections are reset, and new ones are refused."""

    reachable = False

    def strike(self) -> None:
        self.proxy.refuse()
        self.proxy.reset_connections()


class Slow(BadLink):
    """Commands arrive without delay, but each reply arrives after the time limit."""

    def strike(self) -> None:
        self.proxy.delay(down=3 * T)


class Trickled(BadLink):
    """One byte arrives per second."""

    reachable = False

    def strike(self) -> None:
        self.proxy.slice(1, 1.0)


class HalfOpen(BadLink):
    """Old and new connections look open, but all data is lost."""

    reachable = False

    def strike(self) -> None:
        self.proxy.swallow()


class Garbage(Bad):
    """A scripted server that grants everything; while it fails, its replies are not RESP."""

    server = None
    NONSENSE = b"\x15\x03\x01\0\x02\x02\r\n"

    def __init__(self, server: LocalNode) -> None:
        self._was_cancelled = False
        self._node = ScriptedNode(answer=self._answer)
        self.url = self._node.url

    def _answer(self, argv: Argv) -> bytes:
        reply = OK if argv[0] == b"SET" else b":1\r\n"
        return self.failing(reply) if self._was_cancelled else reply

    def failing(self, reply: bytes) -> bytes:
        """The reply while the fault lasts."""
        return self.NONSENSE

    def strike(self) -> None:
        self._was_cancelled = True

    def heal(self) -> None:
        self._was_cancelled = False

    def close(self) -> None:
        self._node.close()


class Giant(Garbage):
    """Replies announce a string that is larger than the memory."""

    NONSENSE = b"$999999999999\r\nmuch"


class Nested(Garbage):
    """Replies are arrays that are nested more deeply than any stack allows."""

    NONSENSE = b"*1\r\n" * 100_000


class Talkative(Garbage):
    """An extra reply follows each reply."""

    def failing(self, reply: bytes) -> bytes:
        return reply + b":1\r\n"


class Pushing(Garbage):
    """A push message that the client did not request comes before each reply."""

    def failing(self, reply: bytes) -> bytes:
        return push("invalidate", ["somebody else's key"]) + reply


FAULTS: dict[str, type[Bad]] = {
    "paused": Paused,
    "killed": Killed,
    "emptied": Emptied,
    "sliced": Sliced,
    "cut": Cut,
    "lost": Lost,
    "partitioned": Partitioned,
    "refused": Refused,
    "garbage": Garbage,
    "slow": Slow,
    "trickled": Trickled,
    "half-open": HalfOpen,
    "giant": Giant,
    "nested": Nested,
    "talkative": Talkative,
    "pushing": Pushing,
}
HARMLESS = ("sliced", "emptied", "talkative", "pushing")
"""Faults under which a node can still vote; its vote may be wrong."""


class Field:
    """A group of nodes, the first of which can fail.

    Args:
        servers: the real servers; the first ``of`` of them are used.
        of: the number of nodes of a lock: one for a `Lock`, more for a `RedLock`.
        bad: the number of nodes that fail.
        fault: a name from `FAULTS`.
        engine_kind: the kind of engine.
        tasks: whether the locks are from `redbolt.asyncio`.
    """

    def __init__(
        self,
        servers: LocalNodes | Sequence[LocalNode],
        of: int,
        bad: int,
        fault: str,
        engine_kind: str,
        tasks: bool = False,
    ) -> None:
        self.of, self.fault, self.engine_kind = of, fault, engine_kind
        self._stack = ExitStack()
        self._actors = Actors("tasks" if tasks else "threads", engine_kind)
        self._stack.callback(self._actors.close)
        self.bad = [FAULTS[fault](servers[i]) for i in range(bad)]
        for one in self.bad:
            self._stack.callback(one.close)
        self.good = [servers[i] for i in range(bad, of)]
        self.urls = [one.url for one in self.bad] + [server.url for server in self.good]
        self.quorum = of // 2 + 1

    @property
    def decided(self) -> bool:
        """Whether a quorum can still vote while the fault lasts."""
        return len(self.good) >= self.quorum or self.fault in HARMLESS

    def lock(self, name: str, timeout: float = 10.0, **options: Any) -> Any:
        """A lock on these nodes, with the time limit `T` per node."""
        options = {"node_timeout": T, "blocking": False, **options}
        return self._actors.lock_on(self.urls, name, timeout, **options)

    def warm_up(self) -> None:
        """Open connections to all nodes, with a longer time limit than `T`."""
        options = {"quorum": self.of} if self.of > 1 else {}
        lock = self.lock("warm up", node_timeout=2 * SLACK, **options)
        assert lock.acquire()
        lock.release()

    def strike(self) -> None:
        """Start the fault on the bad nodes."""
        for one in self.bad:
            one.strike()

    def heal(self) -> None:
        """End the fault on all nodes."""
        for one in self.bad:
            one.heal()

    def addresses(self) -> set[str]:
        """The addresses of the bad nodes as they appear in errors."""
        return {redbolt.Node.from_url(one.url).address for one in self.bad}

    def reachable(self) -> list[LocalNode]:
        """The real servers that run commands while the fault lasts."""
        return self.good + [one.server for one in self.bad if one.server is not None and one.reachable]

    def servers(self) -> list[LocalNode]:
        """All real servers."""
        return self.good + [one.server for one in self.bad if one.server is not None]

    def __enter__(self) -> Field:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.heal()
        finally:
            self._stack.close()


def _look(server: LocalNode, *argv: str) -> bytes:
    """The raw reply of one server. Tests call this often, and redis-py would take ten times as long."""
    with socket.create_connection((server.host, server.port), 5 * SLACK) as connection:
        connection.sendall(command(*argv))
        data = b""
        while reply_length(data) is None:
            more = connection.recv(4096)
            assert more, f"{server} has hung up"
            data += more
        return data


def values(servers: Sequence[LocalNode], name: str) -> list[bytes | None]:
    """The value of a key on each server."""
    replies = ask_all(servers, "GET", name, read=_look)
    return [None if reply == NIL else reply.partition(b"\r\n")[2][:-2] for reply in replies]


def absent(servers: Sequence[LocalNode], name: str) -> Callable[[], bool]:
    """A condition for ``eventually``: no server has the key."""
    return lambda: all(_look(server, "EXISTS", name) == b":0\r\n" for server in servers)


@contextmanager
def within(seconds: float) -> Iterator[None]:
    """Raise `Late` if the block takes longer than ``seconds``, even if it raises an error. A check that has
    failed in the block is passed on as it is.
    """
    started = time.monotonic()

    def check() -> None:
        took = time.monotonic() - started
        with check_of_time():
            assert took <= seconds, f"it took {took:.3f} s, at most {seconds:.3f} s are allowed"

    try:
        yield
    except AssertionError:
        raise
    except Exception:
        check()
        raise
    check()
