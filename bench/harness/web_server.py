"""Runs a WSGI application in gunicorn on the loopback interface, and sends requests to it."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

from bench.harness.interrupts import sigint_blocked

__all__ = ["Address", "post", "start_gunicorn"]

type Address = tuple[str, int]


def start_gunicorn(stack: ExitStack, application: object, workers: int) -> Address:
    """Run sync workers until ``stack`` closes. gunicorn rebuilds the application from its ``repr``."""
    with socket.create_server(("127.0.0.1", 0)) as listener, sigint_blocked():
        fd = listener.fileno()
        argv = [sys.executable, "-m", "gunicorn", f"--bind=fd://{fd}", f"--workers={workers}"]
        argv += ["--preload", "--log-level=error", "--no-control-socket"]
        argv.append(f"{application.__module__}:{application!r}")
        server = subprocess.Popen(argv, pass_fds=[fd], cwd=Path(__file__).parents[2])
        stack.callback(server.wait)
        stack.callback(server.terminate)
        return listener.getsockname()


async def post(address: Address, query: str = "") -> Any:
    """Send a request, and return its JSON response. Raise RuntimeError unless the status is 200."""
    reader, writer = await asyncio.open_connection(*address)
    with closing(writer):
        writer.write(f"POST /?{quote(query)} HTTP/1.0\r\nContent-Length: 0\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    if head.split()[1:2] != [b"200"]:
        raise RuntimeError(f"unexpected response from gunicorn: {head[:40]!r}")
    return json.loads(body)
