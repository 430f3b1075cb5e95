"""A TCP proxy in front of a server. A test can start and end faults while connections are open.

    with FaultProxy(nodes[0]) as proxy:
        proxy.drop_reply("SET")  # the server runs the next SET, its reply never arrives
        ...
        proxy.clear_faults()

One thread does all the work. A method that sets a fault returns when the fault is active.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import Future
from types import TracebackType
from typing import Literal, Self

from .clients import HasAddress
from .ports import ports
from .proxy_link import Flow, Link, ReplyFault, StreamEvent
from .socket_options import disable_nagle, reset_on_close

Direction = Literal["up", "down", "both"]
"""Up is from the client to the server, down is from the server to the client."""

_SEND_BACKOFF = 0.001  # seconds until a full socket is tried again
_RESET_DELAY = 0.005  # seconds from a truncated reply to the reset, so the client reads the last byte


class FaultProxy:
    """A TCP proxy on loopback; it has no faults at first.

    Args:
        upstream: the server: a LocalNode or ScriptedNode, ``(host, port)``, or the path of a Unix socket.

    Attributes:
        url: its address, with the credentials of the server; ``host`` and ``port`` are the parts.
        accepted: the time at which each connection was accepted, by ``time.monotonic()``.
        bytes_up, bytes_down: the number of bytes forwarded to the server and to the client.
        replies: the number of replies read from the server.
        replies_lost: the number of replies that were dropped, cut or replaced.
        errors: how many of the server's replies were errors, by their code, such as ``b"LOADING"``.
    """

    def __init__(self, upstream: HasAddress | tuple[str, int] | str) -> None:
        credentials = ""
        if isinstance(upstream, str | tuple):
            self._upstream: str | tuple[str, int] = upstream
        else:
            self._upstream = (upstream.host, upstream.port)
            head, at, _ = upstream.url.removeprefix("redis://").rpartition("@")
            credentials = head + at
        self.accepted: list[float] = []
        self.bytes_up = self.bytes_down = self.replies = self.replies_lost = 0
        self.errors: Counter[bytes] = Counter()
        self.host = "127.0.0.1"
        self._reset_fault_state()
        self._links: list[Link] = []
        self._calls: deque[tuple[Callable[[], object], Future[None]]] = deque()
        self._running = True
        self._selector = selectors.DefaultSelector()
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._selector.register(self._wake_reader, selectors.EVENT_READ, self._run_pending_calls)
        self._listener: socket.socket | None = None
        self.port = self._listen_on_free_port()
        self.url = f"redis://{credentials}{self.host}:{self.port}"
        self._thread = threading.Thread(target=self._run, name=f"fault proxy {self.port}", daemon=True)
        self._thread.start()

    # Each fault below affects open and new connections until ``clear_faults()``. Reply faults affect only one
    # reply.

    def delay(self, up: float = 0.0, down: float = 0.0) -> None:
        """Delay all bytes by this many seconds in each direction; their order does not change."""
        self._call(lambda: self._delay.update(up=up, down=down))

    def slice(self, size: int, seconds: float, direction: Direction = "both") -> None:
        """Forward at most ``size`` bytes at a time, and the next ones ``seconds`` later."""
        self._call(lambda: self._slice.update(dict.fromkeys(_directions(direction), (size, seconds))))

    def hold(self, direction: Direction = "both") -> None:
        """Forward nothing, but keep the data until ``clear_faults()``, like a network partition that ends."""
        self._call(lambda: self._held.update(_directions(direction)))

    def blackhole(self, direction: Direction = "both") -> None:
        """Read and drop all data and the end of the stream: connections look open, but nothing arrives."""
        self._call(lambda: self._blackholed.update(_directions(direction)))

    def drop_reply(
        self,
        command: str | None = None,
        then: Literal["silence", "reset", "pass"] = "silence",
        after: int = 0,
    ) -> None:
        """Drop the next reply of the server, after the server has executed the command.

        Args:
            command: drop only a reply to this command (any case); default None: a reply to any command.
            then: what happens to the connection afterwards: "silence" (default) drops all later data too;
                "reset" resets it; "pass" forwards later replies, which cannot happen with real TCP.
            after: the number of matching replies that pass first; default 0.
        """
        fault = ReplyFault(command and command.upper(), 0, then, after)
        self._call(lambda: self._reply_faults.append(fault))

    def truncate_reply(self, keep: int, command: str | None = None) -> None:
        """Forward only the first ``keep`` bytes of the next reply (to ``command``, if given), then reset."""
        fault = ReplyFault(command and command.upper(), keep, "reset")
        self._call(lambda: self._reply_faults.append(fault))

    def replace_reply(
        self, error: str, containing: bytes = b"", then: Literal["reset", "pass"] = "pass"
    ) -> None:
        """Replace the next reply with an error, as a proxy does after its own timeout.

        Args:
            error: its text, such as "ERR Connection timed out".
            containing: replace only a reply with these bytes; default: any reply.
            then: "pass" (default) forwards later replies; "reset" resets the connection.
        """
        fault = ReplyFault(None, 0, then, containing=containing, replacement=f"-{error}\r\n".encode())
        self._call(lambda: self._reply_faults.append(fault))

    def fake_reply(self, command: str, reply: bytes) -> None:
        """Replace the next reply to a command, as if a lagging replica had answered."""
        self._call(lambda: self._reply_faults.append(ReplyFault(command, 0, "pass", replacement=reply)))

    def reset_connections(self) -> None:
        """Reset all open connections on both sides."""

        def reset() -> None:
            for link in list(self._links):
                self._reset(link)

        self._call(reset)

    def refuse(self) -> None:
        """Refuse new connections by closing the port; open connections stay open."""
        self._call(self._stop_listening)

    def accept(self) -> None:
        """Accept new connections again, on the same port."""
        self._call(self._listen)

    def redirect(self, upstream: HasAddress) -> None:
        """Forward new connections to another server."""
        self._upstream = (upstream.host, upstream.port)

    def clear_faults(self) -> None:
        """End all faults and forward the data that was held or delayed.

        A connection that has lost bytes is reset, because a TCP stream cannot continue with missing bytes.
        """

        def clear_faults() -> None:
            self._reset_fault_state()
            self._listen()
            for link in list(self._links):
                if link.lossy:
                    self._reset(link)
                for flow in (link.up, link.down):
                    flow.queue = deque((0.0, item) for _, item in flow.queue)
                    flow.not_before = 0.0

        self._call(clear_faults)

    @property
    def connections(self) -> int:
        """The number of connections accepted so far."""
        return len(self.accepted)

    @property
    def has_lost_bytes(self) -> bool:
        """Whether data of an open connection was dropped."""
        return any(link.lossy for link in list(self._links))

    @property
    def open_connections(self) -> int:
        """The number of open connections."""
        return len(self._links)

    def close(self) -> None:
        """Close all connections, end the thread, and free the port."""
        if self._running:
            self._running = False
            self._wake_writer.send(b"!")
            self._thread.join()
            self._wake_writer.close()
            self._wake_reader.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # The methods below run in the proxy's thread, or before it starts; `_call` runs in the caller's thread.

    def _reset_fault_state(self) -> None:
        self._delay: dict[str, float] = {"up": 0.0, "down": 0.0}
        self._slice: dict[str, tuple[int, float]] = {}
        self._held: set[str] = set()
        self._blackholed: set[str] = set()
        self._reply_faults: list[ReplyFault] = []

    def _call(self, change: Callable[[], object]) -> None:
        """Run ``change`` in the proxy's thread, and wait until it is done."""
        if not self._thread.is_alive():
            raise RuntimeError("the proxy is closed, or its thread died")
        done: Future[None] = Future()
        self._calls.append((change, done))
        self._wake_writer.send(b"!")
        done.result(10)

    def _run(self) -> None:
        try:
            while self._running:
                for key, _ in self._selector.select(self._idle_time()):
                    # Skip sockets closed by earlier callbacks.
                    if self._selector.get_map().get(key.fd) == key:
                        key.data()
                for link in list(self._links):
                    self._forward(link, link.up)
                    self._forward(link, link.down)
        finally:
            self._stop_listening()
            for link in list(self._links):
                self._close(link)
            self._selector.close()

    def _idle_time(self) -> float | None:
        """Seconds until the next bytes are due; None if no bytes are queued."""
        due = [
            max(flow.queue[0][0], flow.not_before)
            for link in self._links
            for flow in (link.up, link.down)
            if flow.queue and flow.direction not in self._held
        ]
        return max(0.0, min(due) - time.monotonic()) if due else None

    def _run_pending_calls(self) -> None:
        self._wake_reader.recv(4096)
        while self._calls:
            call, done = self._calls.popleft()
            try:
                call()
            except Exception as error:
                done.set_exception(error)
            else:
                done.set_result(None)

    def _listen_on_free_port(self) -> int:
        for port in ports:
            try:
                self.port = port
                self._listen()
            except OSError:
                continue
            return port
        raise OSError("no free port")

    def _listen(self) -> None:
        if self._listener is None:
            self._listener = socket.create_server((self.host, self.port), backlog=128)
            self._listener.setblocking(False)
            self._selector.register(self._listener, selectors.EVENT_READ, self._connect)

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._selector.unregister(self._listener)
            self._listener.close()
            self._listener = None

    def _connect(self) -> None:
        assert self._listener is not None
        try:
            client, _ = self._listener.accept()
        except OSError:
            return  # the client has already closed the connection
        self.accepted.append(time.monotonic())
        kind = socket.AF_UNIX if isinstance(self._upstream, str) else socket.AF_INET
        server = socket.socket(kind)
        server.settimeout(1)
        try:
            server.connect(self._upstream)
        except OSError:
            server.close()
            close_with_reset(client)
            return
        for end in (client, server):
            end.setblocking(False)
            if end.family == socket.AF_INET:
                disable_nagle(end)
        link = Link(client, server)
        self._links.append(link)
        self._selector.register(client, selectors.EVENT_READ, lambda: self._read(link, link.up))
        self._selector.register(server, selectors.EVENT_READ, lambda: self._read(link, link.down))

    def _read(self, link: Link, flow: Flow) -> None:
        try:
            data = flow.source.recv(65536)
        except BlockingIOError:
            return
        except OSError:
            self._add(link, flow, StreamEvent.RESET)
            self._selector.unregister(flow.source)
            return
        if not data:
            self._selector.unregister(flow.source)
            if flow is link.down and flow.unparsed:
                self._add(link, flow, flow.unparsed)
            self._add(link, flow, StreamEvent.END)
        elif flow is link.up:
            link.record_commands(data)
            self._add(link, flow, data)
        else:
            for command, part in link.take_replies(data):
                self._take_reply(link, command, part)

    def _take_reply(self, link: Link, command: str | None, reply: bytes) -> None:
        """Forward a reply, unless a fault applies to it; ``command`` is None for a push message."""
        faults = self._reply_faults if command is not None else []
        self.replies += command is not None
        if reply.startswith(b"-"):
            self.errors[reply.split()[0][1:]] += 1
        matching = (
            candidate
            for candidate in faults
            if candidate.command in (None, command) and candidate.containing in reply
        )
        fault = next(matching, None)
        if fault is None or fault.after:
            if fault is not None:
                fault.after -= 1
            self._add(link, link.down, reply)
            return
        self._reply_faults.remove(fault)
        self.replies_lost += 1
        sent = fault.replacement or reply[: fault.keep]
        if sent:
            self._add(link, link.down, sent)
        if fault.then == "reset":
            self._add(link, link.down, StreamEvent.RESET, _RESET_DELAY if sent else 0.0)
        link.lossy |= not fault.replacement
        link.drops_replies = fault.then != "pass"

    def _add(self, link: Link, flow: Flow, item: bytes | StreamEvent, delay: float = 0.0) -> None:
        if flow.direction in self._blackholed or (link.drops_replies and flow is link.down):
            link.lossy = True
            return
        due = time.monotonic() + self._delay[flow.direction] + delay
        if flow.queue:
            due = max(due, flow.queue[-1][0] + delay)
        flow.queue.append((due, item))

    def _forward(self, link: Link, flow: Flow) -> None:
        """Forward the data that is due."""
        while link.open and flow.queue and flow.direction not in self._held:
            due, item = flow.queue[0]
            now = time.monotonic()
            if now < max(due, flow.not_before):
                return
            if item is StreamEvent.RESET:
                self._reset(link)
            elif item is StreamEvent.END:
                flow.queue.popleft()
                self._finish(link, flow)
            else:
                assert isinstance(item, bytes)
                size, seconds = self._slice.get(flow.direction, (len(item), 0.0))
                try:
                    sent = flow.sink.send(item[:size])
                except BlockingIOError:
                    flow.not_before = now + _SEND_BACKOFF
                    return
                except OSError:
                    self._reset(link)
                    return
                self._count(flow, sent)
                flow.queue.popleft()
                if sent < len(item):
                    flow.queue.appendleft((due, item[sent:]))
                flow.not_before = now + seconds

    def _count(self, flow: Flow, sent: int) -> None:
        if flow.direction == "up":
            self.bytes_up += sent
        else:
            self.bytes_down += sent

    def _finish(self, link: Link, flow: Flow) -> None:
        flow.finished = True
        if link.up.finished and link.down.finished:
            self._close(link)
            return
        try:
            flow.sink.shutdown(socket.SHUT_WR)
        except OSError:
            self._reset(link)

    def _reset(self, link: Link) -> None:
        for end in (link.client, link.server):
            reset_on_close(end)
        self._close(link)

    def _close(self, link: Link) -> None:
        if link.open:
            link.open = False
            self._links.remove(link)
            for end in (link.client, link.server):
                if end in self._selector.get_map():
                    self._selector.unregister(end)
                end.close()


def _directions(direction: Direction) -> tuple[str, ...]:
    return ("up", "down") if direction == "both" else (direction,)


def close_with_reset(connection: socket.socket) -> None:
    reset_on_close(connection)
    connection.close()
