"""A TCP proxy that simulates network latency by delaying data on its way to the servers.

    python -m bench.harness.delay SECONDS PORT ...

Prints a proxy port for each server port, and exits when its standard input is closed.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack

from bench.harness.interrupts import sigint_blocked


def forward(source: socket.socket, target: socket.socket, seconds: float) -> None:
    """Forward data from ``source`` to ``target``, delaying each chunk by ``seconds``."""
    try:
        while data := source.recv(65536):
            if seconds:
                time.sleep(seconds)
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
    except OSError:
        pass  # one side has closed the connection


def serve(listener: socket.socket, port: int, seconds: float) -> None:
    """Connect each client to the server at ``port``."""
    while True:
        client, _ = listener.accept()
        server = socket.create_connection(("127.0.0.1", port))
        for one in (client, server):
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for ends in ((client, server, seconds), (server, client, 0.0)):
            threading.Thread(target=forward, args=ends, daemon=True).start()


def start_delay_proxy(stack: ExitStack, seconds: float, ports: Sequence[str]) -> list[str]:
    """Start a delaying proxy in front of these server ports, and return the proxy URLs."""
    argv = [sys.executable, "-m", "bench.harness.delay", str(seconds), *ports]
    with sigint_blocked():
        process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.callback(process.wait)
        stack.callback(process.communicate)

    assert process.stdout is not None
    return [f"redis://127.0.0.1:{int(process.stdout.readline())}" for _ in ports]


def main() -> None:
    seconds, *ports = sys.argv[1:]
    for port in ports:
        listener = socket.create_server(("127.0.0.1", 0))
        print(listener.getsockname()[1], flush=True)
        threading.Thread(target=serve, args=(listener, int(port), float(seconds)), daemon=True).start()
    sys.stdin.read()


if __name__ == "__main__":
    main()
