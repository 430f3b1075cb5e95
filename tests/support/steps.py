"""The steps of a ``ScriptedNode``'s script, and replies for commands that do not matter for a test."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .resp import OK, PONG, error, reply, to_bytes

if TYPE_CHECKING:
    from .scripted_node import Peer

Argv = tuple[bytes, ...]
Answer = Callable[[Argv], "bytes | Step | None"]
"""A function from a command to the bytes of its reply, to a step to run instead, or to None for no reply."""

# Seconds between the pieces of a split reply, so that the client reads each piece separately.
SPLIT_DELAY = 0.002


class ScriptError(AssertionError):
    """A connection did not follow its script."""


@dataclass(frozen=True)
class Step:
    """One step of a script: a function, and the text that describes it in error messages."""

    text: str
    run: Callable[[Peer], None]


def expect(what: str | bytes | Sequence[object] | Callable[[Argv], bool] | None = None) -> Step:
    """Wait for the next command and compare it.

    Args:
        what: bytes: one or more commands, byte for byte; a list: the arguments, where ``unittest.mock.ANY``
            matches anything; a str: the command's name; a function: called with the arguments, returns
            whether they match; None (default): any command.
    """

    def run(peer: Peer) -> None:
        expected_bytes = what if isinstance(what, bytes) else b""
        got = b""
        argv: Argv = ()
        while not got or len(got) < len(expected_bytes):
            found = peer.read_command()
            if found is None:
                raise ScriptError("the client ended the connection")
            argv, got = found[0], got + found[1]
        if not _matches(what, argv, got):
            raise ScriptError(f"got {got!r}" if expected_bytes else f"got {argv!r}")

    return Step(f"expect({what!r})", run)


def _matches(what: object, argv: Argv, got: bytes) -> bool:
    if what is None:
        return True
    if isinstance(what, bytes):
        return got == what
    if isinstance(what, str):
        return argv[:1] != () and argv[0].upper() == what.upper().encode()
    if callable(what):
        return bool(what(argv))
    assert isinstance(what, Sequence)
    plain = (to_bytes(part) if isinstance(part, str | int) else part for part in what)
    return list(plain) == list(argv)


def expect_end() -> Step:
    """Wait until the client ends the connection; fail if it sends another command."""

    def run(peer: Peer) -> None:
        try:
            found = peer.read_command()
        except ConnectionResetError:
            return
        if found is not None:
            raise ScriptError(f"got {found[0]!r}")

    return Step("expect_end()", run)


def was_reset(peer: Peer) -> bool:
    """Whether the client has reset the connection. SO_ERROR is unreliable here, because a read may
    clear it.
    """
    try:
        peer._socket.getpeername()
    except OSError:
        return True
    return False


def send(*data: bytes, may_fail: bool = False) -> Step:
    """Send bytes; with ``may_fail``, a closed connection is not an error."""

    def run(peer: Peer) -> None:
        try:
            peer.send(b"".join(data))
        except ConnectionError:
            if not may_fail:
                raise

    return Step(f"send({b''.join(data)!r})", run)


def split(data: bytes, *positions: int, pause: float = SPLIT_DELAY) -> Step:
    """Send ``data`` in pieces, split at the ``positions`` (ascending), with a pause between the pieces.

    TCP_NODELAY is on, so a waiting client reads each piece separately.
    """

    def run(peer: Peer) -> None:
        bounds = [0, *positions, len(data)]
        for start, end in itertools.pairwise(bounds):
            if start:
                time.sleep(pause)
            peer.send(data[start:end])

    return Step(f"split({data!r}, {positions})", run)


def bytewise(data: bytes, pause: float = SPLIT_DELAY) -> Step:
    """Send ``data`` one byte at a time."""
    return split(data, *range(1, len(data)), pause=pause)


def sleep(seconds: float) -> Step:
    """Sleep (not scaled by SLACK). Use ``wait`` if the test can decide when the script continues."""
    return Step(f"sleep({seconds})", lambda peer: time.sleep(seconds))


def wait(event: threading.Event) -> Step:
    """Wait until the test sets ``event``; fail after the node's timeout."""

    def run(peer: Peer) -> None:
        deadline = time.monotonic() + peer.node.timeout
        while not event.wait(0.01):
            if peer.node.closing.is_set():
                raise ScriptError("the test ended without setting the event")
            if time.monotonic() > deadline:
                raise ScriptError(f"the event was not set within {peer.node.timeout:g} s")

    return Step("wait(event)", run)


def tell(event: threading.Event) -> Step:
    """Set ``event``, for which the test can wait."""
    return Step("tell(event)", lambda peer: event.set())


def hang_up() -> Step:
    """Close the connection."""
    return Step("hang_up()", lambda peer: peer.hang_up())


def half_close() -> Step:
    """End the stream to the client, but continue to read."""
    return Step("half_close()", lambda peer: peer.half_close())


def reset() -> Step:
    """Reset the connection."""
    return Step("reset()", lambda peer: peer.reset())


def serve(answer: Answer) -> Step:
    """Reply to every command with ``answer`` until the client ends the connection."""

    def run(peer: Peer) -> None:
        try:
            while (found := peer.read_command(may_idle=True)) is not None:
                peer.perform(answer(found[0]))
        except ConnectionError:
            return

    return Step(f"serve({answer!r})", run)


def ignore_rest() -> Step:
    """Read and record all further commands without a reply, until the client ends the connection."""
    return serve(lambda argv: None)


def handshake(argv: Argv) -> bytes | None:
    """Reply to a client's handshake commands, and return None for any other command.

    Pass it as ``ScriptedNode(background=handshake)``, so that the node's scripts need not expect a handshake.
    """
    name = argv[0].upper()
    if name == b"HELLO":
        protocol = int(argv[1]) if len(argv) > 1 else 2
        facts = {"server": "redis", "version": "7.4.0", "proto": protocol, "mode": "standalone"}
        return reply(facts if protocol == 3 else list(itertools.chain(*facts.items())))
    if name in (b"AUTH", b"SELECT", b"CLIENT"):
        return OK
    return PONG if name == b"PING" else None


def unknown_command(argv: Argv) -> bytes:
    """An ``Answer`` of a server that does not know the command."""
    return error(f"ERR unknown command '{argv[0].decode(errors='replace')}', with args beginning with: ")
