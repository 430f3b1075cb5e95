"""The network between the workers and the sentinels: addresses that lead to one sentinel, or to any."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Coroutine, Sequence
from contextlib import closing, suppress
from typing import Any, Self

SLOW_DELAY = 0.7  # seconds
ZONE_DELAY = 0.01
MAX_LAG = 0.15


class Relays:
    """Forwards connections to ports on loopback, during a ``with`` block.

    Attributes:
        slow: the ports whose replies are delayed.
        far: the ports whose replies are delayed as in another zone.
        silent: the ports whose replies are held back. None is lost.
        withdrawn: the ports that get no new connections from an address with several ports.
    """

    def __init__(self, seed: int) -> None:
        self.slow: set[int] = set()
        self.far: set[int] = set()
        self.silent: set[int] = set()
        self.withdrawn: set[int] = set()
        self._rng = random.Random(seed)
        self._listeners: list[asyncio.Server] = []
        self._connections: dict[asyncio.Task[None], int] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def listen(self, ports: Sequence[int]) -> int:
        """Open an address that sends each connection to one of these ports. Returns its port."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            port = self._rng.choice([port for port in ports if port not in self.withdrawn] or ports)
            task = asyncio.create_task(self._serve(reader, writer, port))
            self._connections[task] = port
            task.add_done_callback(self._connections.pop)

        self._listeners.append(self._run(asyncio.start_server(accept, "127.0.0.1", 0)))
        return self._listeners[-1].sockets[0].getsockname()[1]

    def is_responsive(self) -> bool:
        """Whether the relays keep up. If a busy machine starves them, the workers reach no sentinel."""
        began = time.monotonic()
        self._run(asyncio.sleep(0))
        return time.monotonic() - began < MAX_LAG

    def withdraw(self, port: int) -> None:
        """Close the connections to a port and make no new ones, like a load balancer after a health check."""
        self.withdrawn.add(port)
        self._run(self._disconnect(port))

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _close(self) -> None:
        for listener in self._listeners:
            listener.close()
        for port in set(self._connections.values()):
            await self._disconnect(port)

    async def _disconnect(self, port: int) -> None:
        tasks = [task for task, target in self._connections.items() if target == port]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter, port: int) -> None:
        with suppress(OSError), closing(client):
            replies, server = await asyncio.open_connection("127.0.0.1", port)
            downstream = asyncio.create_task(self._copy(replies, client, port))
            try:
                await self._copy(requests, server, None)
            finally:  # or abandoned connections to a silent port would pile up, and slow the others down
                downstream.cancel()

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, port: int | None) -> None:
        with suppress(OSError), closing(sink):
            while data := await source.read(65536):
                if port in self.slow:
                    await asyncio.sleep(SLOW_DELAY)
                elif port in self.far:
                    await asyncio.sleep(ZONE_DELAY)
                while port in self.silent:
                    await asyncio.sleep(0.1)
                if sink.is_closing():
                    return
                sink.write(data)
