"""Send valid and invalid replies in random pieces to both engines, and check that both get the same result.

    python -m tests.fuzz --seconds 30

Each case is a command and the bytes of its reply, which are generated from the grammar of the protocol and
then corrupted. In the sanitizer build (`make sanitize`), a read out of bounds ends the process.
"""

from __future__ import annotations

import argparse
import itertools
import random
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

import redbolt
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import Settings, engine_for
from redbolt._redis.protocol.commands import ACQUIRE, EXTEND, HAND_OFF, IS_OWNER, RELEASE, TTL, TYPE, Command
from redbolt._redis.protocol.quorum import OPEN
from tests.support.clients import SLACK
from tests.support.resp import parse_command

KEY, TOKEN = b"name", b"token"
ARGS = {
    ACQUIRE: (),
    HAND_OFF: (b"old",),
    RELEASE: (TOKEN,),
    EXTEND: (TOKEN, b"10000"),
    IS_OWNER: (TOKEN, b"5"),
    TYPE: (),
    TTL: (),
}
COMMON_REPLIES = (
    b"+OK\r\n",
    b":1\r\n",
    b":0\r\n",
    b":-2\r\n",
    b"$-1\r\n",
    b"_\r\n",
    b"$5\r\ntoken\r\n",
    b"+string\r\n",
)
TIMEOUT_NS = int(2e9 * SLACK)


def random_value(rng: random.Random, depth: int = 0) -> bytes:
    """A random RESP value, usually a valid one."""
    kind = rng.choice(b"+-:$$,_#(=" if depth > 3 else b"+-:$$,_#(=**%~>|")
    if kind in b"+-":
        words = (
            b"OK",
            b"ERR no",
            b"NOSCRIPT",
            b"WRONGTYPE x",
            b"",
            b"MOVED 1 a:1",
            b"x" * rng.randint(0, 300),
        )
        return b"%c%b\r\n" % (kind, rng.choice(words))
    if kind in b":(":
        return b"%c%d\r\n" % (kind, rng.choice((0, 1, -1, -2, 10 ** rng.randint(1, 25), -(10**18))))
    if kind in b",#_":
        return {44: b",1.5\r\n", 35: b"#t\r\n", 95: b"_\r\n"}[kind]
    if kind in b"$=":
        text = rng.choice(
            (b"", TOKEN, b"txt:a", b"\r\n", bytes(rng.randrange(256) for _ in range(rng.randint(0, 40))))
        )
        length = rng.choice((len(text), len(text), len(text), -1, -5, 1 << 33, len(text) + 1))
        return b"%c%d\r\n%b\r\n" % (kind, length, text)
    count = rng.choice((0, 1, 2, 3, -1, 1 << 40))
    elements = [
        random_value(rng, depth + 1) for _ in range(max(0, min(count, 3)) * (2 if kind in b"%|" else 1))
    ]
    return b"%c%d\r\n%b" % (kind, count, b"".join(elements))


def random_reply(rng: random.Random) -> bytes:
    """The bytes of the reply in one case."""
    data = b"".join(
        rng.choice(COMMON_REPLIES) if rng.random() < 0.5 else random_value(rng)
        for _ in range(rng.choice((1, 1, 2, 3)))
    )
    while data and rng.random() < 0.3:
        offset = rng.randrange(len(data))
        data = rng.choice(
            (
                data[:offset],
                data[:offset] + bytes([rng.randrange(256)]) + data[offset + 1 :],
                data[:offset] + data[offset:] * 2,
            )
        )
    return data


class Server(threading.Thread):
    """Replies to the first command of each connection with the bytes of the current case, then hangs up."""

    def __init__(self, path: str) -> None:
        super().__init__(daemon=True)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(path)
        self._listener.listen(64)
        self.pieces: list[bytes] = []
        self.start()

    def run(self) -> None:
        while True:
            peer, _ = self._listener.accept()
            data = b""
            while parse_command(data) is None and (more := peer.recv(65536)):
                data += more
            try:
                for number, piece in enumerate(self.pieces):
                    if number:
                        time.sleep(0.0001)  # so that the client reads each piece separately
                    peer.sendall(piece)
                peer.shutdown(socket.SHUT_WR)
            except OSError:
                pass  # the client has already closed the connection
            threading.Thread(target=self._drain, args=(peer,), daemon=True).start()

    def _drain(self, peer: socket.socket) -> None:
        with peer:
            try:
                while peer.recv(65536):
                    pass
            except OSError:
                pass


def send_command(engine_kind: str, path: Path, number: int, command: Command) -> tuple[int, str]:
    """Send a command with a new engine, and return its vote and the text of the vote."""
    name = path.with_name(
        f"{engine_kind} {number}"
    )  # a new path, so that the engine knows nothing of the server
    name.symlink_to(path)
    engine = engine_for((Node(path=str(name)),), engine_kind)
    votes = engine.votes()
    if command.is_attempt:
        engine.attempt(votes, KEY, TOKEN, Settings(10_000, 1, 0, TIMEOUT_NS, command), ARGS[command])
    else:
        engine.request(votes, command, KEY, ARGS[command], 1, TIMEOUT_NS)
    return votes.outcomes()[0]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--seconds", type=float, default=30, help="how long; default 30")
    parser.add_argument("--seed", type=int, default=None, help="of the first case; default: the time")
    options = parser.parse_args()
    first = int(time.time()) if options.seed is None else options.seed
    seen: Counter[str] = Counter()
    end = time.monotonic() + options.seconds
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "s"
        server = Server(str(path))
        for seed in itertools.count(first):
            rng = random.Random(seed)
            command, data = rng.choice(list(ARGS)), random_reply(rng)
            split_offsets = sorted(
                rng.sample(range(len(data) + 1), min(len(data), rng.choice((0, 0, 1, 2, 5))))
            )
            server.pieces = [
                data[start:stop] for start, stop in itertools.pairwise([0, *split_offsets, len(data)])
            ]
            outcomes = {
                engine_kind: send_command(engine_kind, path, seed - first, command)
                for engine_kind in ("native", "pure")
            }
            seen[("open", "yes", "no", "fault")[outcomes["native"][0]]] += 1
            if len({vote for vote, _ in outcomes.values()} | {OPEN}) > 2:
                print(f"seed {seed}: {command.name} was answered {server.pieces}, and that is {outcomes}")
                return 1
            if seed % 100 == 0:
                redbolt.close()
            if time.monotonic() > end:
                break
    redbolt.close()
    print(f"{seen.total()} cases from seed {first}: {dict(seen)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
