"""A process that holds many leases for ``python -m bench renew``: ``python -m bench.renew.worker``.

The protocol consists of lines of JSON:

1. The process reads ``nodes`` (each with its ``url``), ``library``, ``options``, ``packages``, and
   ``lease_s``, the lease length. It writes ``versions`` of the packages; or ``missing`` with the reason, if
   it cannot use the library.
2. It reads ``leases``, the number of locks to hold, and ``key``, the prefix of their names. It acquires them
   one after the other, and writes ``acquired_s``, the time that this took.
3. It reads ``seconds``, waits that long while the leases are renewed, and writes the result; see
   `measure_renewals`.

The worker starts no threads itself, so every thread but the main one belongs to the library. It exits at the
end of its standard input, also while it acquires or waits.
"""

from __future__ import annotations

import json
import os
import select
import time
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import version
from typing import Any, Protocol

from bench.harness.lock_adapters import Unsupported

__all__ = ["ADAPTERS", "LeaseHolder", "measure_renewals"]

ACQUIRE_TIMEOUT = 30
"""The timeout for acquiring an uncontended lock, in seconds."""


class LeaseHolder(Protocol):
    """The adapter interface for holding many renewed locks with one library."""

    def acquire(self, key: str) -> bool:
        """Try to acquire one more lock, whose lease is then renewed."""

    def renewed(self) -> list[int]:
        """Return the number of renewals of each lease."""

    def failed(self) -> int:
        """Return the number of failed renewals."""

    def lost(self) -> int:
        """Return the number of lost locks."""


class ParentPipe:
    """Reads requests from the parent process. At the end of the input this process exits."""

    def __init__(self) -> None:
        self._buffer = b""

    def receive(self) -> Any:
        """Return the next request."""
        while b"\n" not in self._buffer:
            self._read()
        line, _, self._buffer = self._buffer.partition(b"\n")
        return json.loads(line)

    def wait(self, seconds: float) -> None:
        """Sleep for ``seconds``, but exit the process if stdin is closed."""
        end = time.monotonic() + seconds
        while select.select([0], [], [], max(end - time.monotonic(), 0))[0]:
            self._read()

    def _read(self) -> None:
        data = os.read(0, 65536)
        if not data:
            os._exit(1)
        self._buffer += data


# ---- the libraries ----

Urls = Sequence[str]
Options = Mapping[str, Any]


class _Redbolt:
    """Holds redbolt leases, with one lock object per lease. All use the engine in ``options["engine"]``."""

    def __init__(self, urls: Urls, options: Options, lease_s: float) -> None:
        import redbolt

        engine = options.get("engine")
        redbolt.engine(engine)  # raises ImportError if the requested engine is missing
        make: Any = redbolt.Lock if len(urls) == 1 else redbolt.RedLock
        nodes = [redbolt.Node.from_url(url) for url in urls]
        servers = nodes[0] if len(nodes) == 1 else nodes
        self._make: Callable[[str], Any] = lambda key: make(
            servers, key, timeout=lease_s, renew=True, thread_local=False, engine=engine
        )
        self._unavailable_error = redbolt.NodesUnavailable
        self._locks: list[Any] = []
        self._leases: list[Any] = []

    def acquire(self, key: str) -> bool:
        lock = self._make(key)
        try:
            if not lock.acquire(blocking=False):
                return False
        except self._unavailable_error:
            return False
        if lock.lease.renewal is None:
            raise RuntimeError(f"the lease of {key} is not renewed")
        self._locks.append(lock)  # the lease is renewed as long as the lock object exists
        self._leases.append(lock.lease)
        return True

    def renewed(self) -> list[int]:
        return [lease.renewal.renewed for lease in self._leases]

    def failed(self) -> int:
        return sum(lease.renewal.failed for lease in self._leases)

    def lost(self) -> int:
        return sum(not lease.held or lease.lost.is_set() for lease in self._leases)


class _PythonRedisLock:
    """Holds python-redis-lock leases on one client. Each lease has its own lock object and renewal thread."""

    def __init__(self, urls: Urls, options: Options, lease_s: float) -> None:
        import redis
        import redis_lock  # type: ignore[import-not-found]

        class CountingLock(redis_lock.Lock):  # type: ignore[misc]
            renewed = failed = 0

            def extend(self, expire: int | None = None) -> None:
                try:
                    super().extend(expire)
                except BaseException:
                    self.failed += 1
                    raise
                self.renewed += 1

        if lease_s != int(lease_s):
            raise Unsupported("python-redis-lock supports only leases of whole seconds")
        # All threads renew at the same time, and a thread that gets no connection loses its lock.
        client = redis.Redis.from_url(urls[0], max_connections=10_000)
        expire = int(lease_s)
        self._make: Callable[[str], Any] = lambda key: CountingLock(client, key, expire, auto_renewal=True)
        self._locks: list[Any] = []

    def acquire(self, key: str) -> bool:
        lock = self._make(key)
        if not lock.acquire(blocking=False):
            return False
        self._locks.append(lock)
        return True

    def renewed(self) -> list[int]:
        return [lock.renewed for lock in self._locks]

    def failed(self) -> int:
        return sum(lock.failed for lock in self._locks)

    def lost(self) -> int:
        return sum(lock.get_owner_id() != lock.id for lock in self._locks)


ADAPTERS: dict[str, Callable[[Urls, Options, float], LeaseHolder]] = {
    "redbolt": _Redbolt,
    "python-redis-lock": _PythonRedisLock,
}


# ---- what is measured ----


def socket_count() -> int | None:
    """Return how many sockets this process has open; None if the system does not show it."""
    folder = "/proc/self/fd"
    if not os.path.isdir(folder):
        return None
    return sum(_link_target(f"{folder}/{number}").startswith("socket:") for number in os.listdir(folder))


def _link_target(link: str) -> str:
    try:
        return os.readlink(link)
    except FileNotFoundError:  # the descriptor was closed after the directory was listed
        return ""


def thread_count() -> int | None:
    """Return how many threads this process has; None if the system does not show it."""
    folder = "/proc/self/task"
    return len(os.listdir(folder)) if os.path.isdir(folder) else None


def measure_renewals(holder: LeaseHolder, seconds: float, wait: Callable[[float], None]) -> dict[str, Any]:
    """Wait for ``seconds`` while the leases are renewed.

    Returns:
        A dict with the elapsed ``seconds`` and these figures for that period: ``cpu_s`` is the CPU time of
        all threads; ``renewals`` and ``failed`` count successful and failed renewals; ``least`` is the lowest
        renewal count of any lease. ``lost`` counts the locks lost by the end. ``sockets`` and ``threads`` are
        the counts at the start and at the end, if the system reports them.
    """
    first = socket_count(), thread_count()
    failed, renewed = holder.failed(), holder.renewed()
    begin, cpu = time.monotonic(), time.process_time()
    wait(seconds)
    cpu_s, elapsed = time.process_time() - cpu, time.monotonic() - begin
    lost = holder.lost()
    renewals = [after - before for after, before in zip(holder.renewed(), renewed, strict=True)]
    return {
        "seconds": elapsed,
        "cpu_s": cpu_s,
        "renewals": sum(renewals),
        "least": min(renewals),
        "failed": holder.failed() - failed,
        "lost": lost,
        "sockets": [first[0], socket_count()],
        "threads": [first[1], thread_count()],
    }


# ---- the worker's main program ----


def acquire_all(holder: LeaseHolder, key: str, leases: int, wait: Callable[[float], None]) -> float:
    """Acquire ``leases`` locks, and return the seconds that this took."""
    begin = time.monotonic()
    for number in range(leases):
        end = time.monotonic() + ACQUIRE_TIMEOUT
        while not holder.acquire(f"{key}:{number}"):
            if time.monotonic() > end:
                raise TimeoutError(f"could not acquire an uncontended lock within {ACQUIRE_TIMEOUT} s")
        wait(0)
    return time.monotonic() - begin


def main() -> None:
    parent = ParentPipe()
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # redirect library output to stderr

    def reply(message: Mapping[str, Any]) -> None:
        print(json.dumps(message), file=out, flush=True)

    config = parent.receive()
    urls = [node["url"] for node in config["nodes"]]
    try:
        holder = ADAPTERS[config["library"]](urls, config["options"], config["lease_s"])
    except (ImportError, Unsupported) as error:
        reply({"missing": str(error)})
        return
    reply({"versions": ", ".join(f"{package} {version(package)}" for package in config["packages"])})
    request = parent.receive()
    reply({"acquired_s": acquire_all(holder, request["key"], request["leases"], parent.wait)})
    reply(measure_renewals(holder, parent.receive()["seconds"], parent.wait))
    parent.receive()  # keep holding the locks until the parent closes stdin, which exits this process


if __name__ == "__main__":
    main()
