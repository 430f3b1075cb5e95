"""A clock that advances from event to event, and simulated servers that can fail."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container
from functools import partial
from heapq import heappop, heappush
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from . import lua
from .commands import NEVER_MS, Commands, ErrorReply, Reply, encode_reply

if TYPE_CHECKING:
    from .sockets import Socket

__all__ = ["MS", "Server", "Violation", "World", "tokens_in"]

MS: Final = 1_000_000
_MAX_PUSH_DELAY_NS: Final = 100 * MS  # the longest delay of the notification that a key has expired
_TICK: Final = 0.1  # seconds; an idle server may time out a blocking command this much too late
_RECEIPT: Final = b"redisson_unlock_latch:"  # key prefix of release receipts, which clients may DEL


def _push(*parts: Reply) -> bytes:
    return b">" + encode_reply(list(parts), True)[1:]


def tokens_in(value: Any) -> Container[bytes]:
    """The tokens in the value of a lock's key: the string, or the fields of the hash."""
    return value.keys() if isinstance(value, dict) else [value]


class Violation(AssertionError):
    """An invariant is broken."""


class _Pop(NamedTuple):
    """A blocking pop, and the packets that wait behind it, each with the time at which it was sent."""

    argv: list[bytes]
    packets: list[tuple[bytes, int]]


class World:
    """The simulated clock, servers and sockets.

    Attributes:
        now: the time in nanoseconds.
        count: how many events have run.
        added_latency_ns: by port, how much longer each message takes.
        dropped: all data that was sent on silently dropped connections.
        watched: descriptors that the watchdog waits for.
        on_event: called after each event.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.now = 1_000_000 * MS
        self.count = 0
        self.servers: dict[int, Server] = {}
        self.sockets: dict[int, Socket] = {}
        self.added_latency_ns: Counter[int] = Counter()
        self.dropped = bytearray()
        self.watched: dict[int, int] = {}
        self.wake_watchdog: Callable[[], object] = lambda: None
        self.on_event: Callable[[], object] = lambda: None
        self.ready: set[int] = set()  # descriptors with a change since the last poll
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._number = 0
        self._next_fd = 100_000

    def clock(self, _: int) -> int:
        """Replaces `time.clock_gettime_ns`."""
        return self.now

    def at(self, when: int, call: Callable[[], object]) -> None:
        """Schedule a call."""
        self._number += 1
        heappush(self._events, (when if when > self.now else self.now, self._number, call))

    def next_ns(self) -> int | None:
        """The time of the next event; None if there is none."""
        return self._events[0][0] if self._events else None

    def step(self) -> None:
        """Run the next event."""
        when, _, call = heappop(self._events)
        if when > self.now:
            self.now = when
        self.count += 1
        call()
        self.on_event()

    def new_fd(self) -> int:
        self._next_fd += 1
        return self._next_fd


class Server:
    """A server with keys and channels. Its clock may run at another rate; its process may be paused or dead.

    A value is bytes, a dict, a set or a list. Scripts run as they are sent.

    Attributes:
        native: whether it supports the compare-and-set and compare-and-delete commands.
        grants_same_token: a deliberate mistake: SET NX succeeds if the key already holds the same token.
        up_ns, down_ns: return the delay of each message to the server, and from it.
        is_partitioned: the network holds all messages back until `end_partition` is called.
        is_full: it turns new connections away, as at its ``maxclients``.
        pushes: whether its messages and notifications arrive.
        on_command: called with each connection and command; returns the error that refuses it, if any.
        on_create: called with each connection that creates a key, before it gets its reply.
        on_delete: called with the connection and the value whenever a client deletes a confirmed copy, that
            is, a value whose write was acknowledged to its writer before the delete was sent.
        on_publish: called with each subscriber, the message, and a function that sends it.
        data_lost_ns: when it last lost its data.
        pops: how many blocking pops found their wake-up key ("opened"), and how many timed out ("shut").
    """

    def __init__(self, world: World, port: int, rate: float, native: bool) -> None:
        self.world, self.port, self.rate, self.native = world, port, rate, native
        self.keys: dict[bytes, tuple[Any, int]] = {}
        self.connections: dict[Socket, None] = {}
        self.up = self.pushes = True
        self.paused = self.is_partitioned = self.is_full = False
        self.grants_same_token = False
        self.started_ns = -1_000_000 * MS
        self.data_lost_ns = -1
        self.commands = 0
        self.pops: Counter[str] = Counter()
        self.up_ns: Callable[[], int] = lambda: 0
        self.down_ns: Callable[[], int] = lambda: 0
        self.on_write: Callable[[Socket | None, bytes, int], object] = lambda peer, token, sent_ns: None
        self.on_command: Callable[[Socket, list[bytes]], ErrorReply | None] = lambda peer, arguments: None
        self.on_create: Callable[[Socket], object] = lambda peer: None
        self.on_publish: Callable[..., object] = lambda peer, message, send: send()
        self.on_delete: Callable[[Socket, Any], object] = lambda peer, value: None
        self._writers: dict[bytes, tuple[Socket, int]] = {}  # key -> (its writer, the offset of the reply)
        self._scripts: dict[bytes, bytes] = {}
        self._backlog: deque[tuple[Socket, bytes, int]] = deque()  # received, and not yet executed
        self._held: deque[Callable[[], object]] = deque()  # messages that the network holds back
        self._readers: dict[bytes, dict[Socket, None]] = {}
        self._blocked: dict[Socket, _Pop] = {}
        world.servers[port] = self

    # ---- faults ----

    def pause(self) -> None:
        """Pause the process. It still accepts connections, and executes what it received when it resumes."""
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        while self._backlog and not self.paused:
            self._execute(*self._backlog.popleft())

    def crash(self, loses_data: bool) -> None:
        """End the process. Commands that it received but did not execute are lost."""
        self.up = self.paused = False
        self._backlog.clear()
        self._readers.clear()
        for connection in list(self.connections):
            connection.reset_by_server()
        self.connections.clear()
        if loses_data:
            self.keys.clear()
            self._scripts.clear()
            self.data_lost_ns = self.world.now

    def start(self) -> None:
        self.up = True
        self.started_ns = self.world.now

    def end_partition(self) -> None:
        """Let the network deliver messages again, first those that it held back."""
        self.is_partitioned = False
        held, self._held = self._held, deque()
        for call in held:
            call()

    def reset_connections(self) -> None:
        """Reset all connections at once; data on its way to the client is lost."""
        for connection in list(self.connections):
            connection.reset_by_server()
        self.connections.clear()

    def lose_connections(self) -> None:
        """Drop all connections silently, as when a firewall forgets them. New connections work."""
        for connection in self.connections:
            connection.lose()

    # ---- the network ----

    def transmit(self, call: Callable[[], object]) -> None:
        """Deliver a message now, or after `end_partition` if the network is partitioned."""
        if self.is_partitioned:
            self._held.append(call)
        else:
            call()

    def arrive(self, peer: Socket, data: bytes, sent_ns: int) -> None:
        if not self.up or peer not in self.connections:
            return
        if self.paused:
            self._backlog.append((peer, data, sent_ns))
        else:
            self._execute(peer, data, sent_ns)

    # ---- keys ----

    def clock_ms(self) -> int:
        """The server's own clock, in whole milliseconds."""
        return int(self.world.now * self.rate) // MS

    def get(self, key: bytes) -> Any:
        found = self.keys.get(key)
        if found is None or self.clock_ms() > found[1]:
            return None
        return found[0]

    def expiry_ns(self, key: bytes) -> int:
        """When the key expires, by the clock of the world."""
        return int((self.keys[key][1] + 1) * MS / self.rate) + 1

    def track(self, peer: Socket, key: bytes) -> None:
        """Notify a client of the next change of a key."""
        self._readers.setdefault(key, {})[peer] = None
        if self.get(key) is not None and self.keys[key][1] != NEVER_MS:
            self._schedule_expiry(key)

    def _schedule_expiry(self, key: bytes) -> None:
        """Schedule the notification that a key has expired, for the clients that have read the key."""
        entry = self.keys[key]

        def expire() -> None:
            if self.keys.get(key) is entry and self.get(key) is None:
                del self.keys[key]
                self._invalidate(key, None)

        self.world.at(self.expiry_ns(key) + int(self.world.rng.random() * _MAX_PUSH_DELAY_NS), expire)

    def store(self, peer: Socket | None, key: bytes, value: Any, end_ms: int = NEVER_MS) -> None:
        """Set or delete a key."""
        if value is not None:
            old = self.get(key)
            if peer is not None and old is None:
                self.on_create(peer)
            if peer is None:
                self._writers.pop(key, None)
            elif tokens_in(old) != tokens_in(value):
                self._writers[key] = peer, peer.bytes_down
            self.keys[key] = value, end_ms
        elif self.keys.pop(key, None) is None:
            return
        self._invalidate(key, peer)

    def note_delete(self, peer: Socket | None, key: bytes, sent_ns: int) -> None:
        """Call `on_delete` if the key that is about to be deleted is a confirmed copy."""
        if peer is not None and key in self._writers:
            writer, offset = self._writers[key]
            if writer.was_read_before(offset, sent_ns):
                self.on_delete(peer, self.get(key))

    def _invalidate(self, key: bytes, writer: Socket | None) -> None:
        for peer in self._readers.pop(key, ()):
            if peer is not writer and self.pushes:
                peer.send_down(_push(b"invalidate", [key]))

    # ---- channels ----

    def publish(self, channel: bytes, message: bytes) -> int:
        """Send a message to the subscribers of a channel, and return how many there are."""
        peers = [peer for peer in self.connections if channel in peer.channels]
        for peer in peers if self.pushes else ():
            self.on_publish(peer, message, partial(peer.send_down, _push(b"message", channel, message)))
        return len(peers)

    # ---- commands ----

    def _execute(self, peer: Socket, data: bytes, sent_ns: int) -> None:
        """Run complete commands, and send all replies in one message."""
        if peer in self._blocked:
            self._blocked[peer].packets.append((data, sent_ns))
            return

        parts = data.split(b"\r\n")
        offset, last, replies = 0, len(parts) - 1, b""
        while offset < last:
            argument_count = int(parts[offset][1:])
            argv = parts[offset + 2 : offset + 2 * argument_count + 1 : 2]
            offset += 2 * argument_count + 1
            self.commands += 1
            if argv[0] == b"BZPOPMIN" and self.get(argv[1]) is None:
                pop = self._blocked[peer] = _Pop(argv, [(b"\r\n".join(parts[offset:]), sent_ns)])
                length_ns = int((float(argv[2]) + self.world.rng.random() * _TICK) * 1e9)
                self.world.at(self.world.now + length_ns, partial(self._end_pop, peer, pop))
                break
            replies += self._run(peer, argv, sent_ns)
        peer.send_down(replies)

        for other, pop in list(self._blocked.items()):
            if self.get(pop.argv[1]) is not None:
                self._end_pop(other, pop)

    def _end_pop(self, peer: Socket, pop: _Pop) -> None:
        """Answer a blocking pop, and execute what has waited behind it, unless the connection has ended."""
        if self._blocked.get(peer) is not pop:
            return
        if self.paused:
            self.world.at(self.world.now + 10 * MS, partial(self._end_pop, peer, pop))
            return

        del self._blocked[peer]
        if peer in self.connections:
            self.pops["opened" if self.get(pop.argv[1]) else "shut"] += 1
            peer.send_down(self._run(peer, pop.argv, 0))
            for data, sent_ns in pop.packets:
                self._execute(peer, data, sent_ns)

    def _run(self, peer: Socket, argv: list[bytes], sent_ns: int) -> bytes:
        name, commands = argv[0], Commands(self, peer, sent_ns)
        if refusal := self.on_command(peer, argv):
            return encode_reply(refusal, peer.tracks)
        if name == b"DEL" and not argv[1].startswith(_RECEIPT) and (found := self.get(argv[1])) is not None:
            raise Violation(f"somebody deletes {found!r}, whosever it is")
        if name in (b"EVAL", b"EVALSHA"):
            return encode_reply(self._run_script(commands, *argv), peer.tracks)
        if commands.knows(name):
            return encode_reply(commands(*argv), peer.tracks)
        if name == b"SUBSCRIBE":
            peer.channels.add(argv[1])
            return _push(b"subscribe", argv[1], len(peer.channels))
        if name == b"HELLO":
            return b"%1\r\n$5\r\nproto\r\n:3\r\n"
        if name == b"CLIENT":
            peer.tracks = True
            return b"+OK\r\n"
        return b"+PONG\r\n" if name == b"PING" else b"-ERR unknown command\r\n"

    def _run_script(
        self, commands: Commands, name: bytes, body: bytes, keys: bytes, *arguments: bytes
    ) -> Reply:
        if b"uptime_in_seconds" in body:
            return (self.world.now - self.started_ns) // (1000 * MS)
        if name == b"EVAL":
            self._scripts[lua.digest(body)] = body
        elif not (body := self._scripts.get(body, b"")):
            return ErrorReply("NOSCRIPT No matching script.")
        return lua.evaluate(body, arguments[: int(keys)], arguments[int(keys) :], commands, self.native)
