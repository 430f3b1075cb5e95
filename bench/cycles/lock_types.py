"""Compares each lock type's acquire and release time with a plain Lock and with its Redisson equivalent."""

from __future__ import annotations

import os
from array import array
from statistics import median

from bench.cycles.scenarios import Result, Scenario, Setup, at_least, at_most
from bench.harness.environments import Unavailable
from bench.harness.runner import Slice, latency_percentiles, ratios, summary
from bench.peers import MULTI_LOCK_SIZE, RedboltRow
from tests.support.peers import PeerDied, PeerProcess
from tests.support.redisson import JavaPeer, JavaRedisson, missing

__all__ = ["LockTypes", "MultiNodeLockTypes"]

REDISSON_TYPES = {
    "ReentrantLock": "lock",
    "ReadWriteLock, read": "read",
    "ReadWriteLock, write": "write",
    "FairLock": "fair",
    "FencedLock": "fenced",
    f"MultiLock of {MULTI_LOCK_SIZE}": "multi",
    "Semaphore": "permits",
    "PlainSemaphore": "semaphore",
    "CountDownLatch": "latch",
}
"""Maps each redbolt lock type to its name in `tests/long/interop/redisson/src/Cycles.java`."""

# Warm up each lock type for this many seconds, so that the JVM's JIT compiles the benchmark loop.
WARM_UP = 3.0


class _RedissonRow:
    """Runs Redisson lock cycles. All rows share one JVM, which is pinned to the cores of this process."""

    def __init__(self, java: PeerProcess, client: JavaRedisson, type: str, key: str) -> None:
        self.name = f"Redisson, {type}"
        self._java, self._client, self._type, self._key = java, client, type, key
        self.run(WARM_UP, 0)

    def run(self, seconds: float, limit: int) -> Slice:
        """Run cycles for ``seconds``. The Java program does not support ``limit``."""
        if hasattr(os, "sched_getaffinity"):
            for thread in os.listdir(f"/proc/{self._java.pid}/task"):
                try:
                    os.sched_setaffinity(int(thread), os.sched_getaffinity(0))
                except ProcessLookupError:
                    continue
        took_ns = self._client.call(
            "cycles",
            type=self._type,
            name=self._key,
            ms=int(seconds * 1000),
            thread="1",
            timeout=seconds + 30,
        )
        return Slice(array("q", took_ns), len(took_ns) / sum(took_ns) * 1e9)

    def close(self) -> None:
        """Do nothing: the scenario stops the shared JVM."""


class _LockTypeScenario(Scenario):
    """Compares each lock type with the reference type, ``reference_type``, on the same engine."""

    reference_type = "Lock"
    max_ratio = 1.5

    def evaluate(self, name: str, slices: dict[str, list[Slice]]) -> Result:
        row_slices = slices[name]
        result: Result = {"row": name, **latency_percentiles(row_slices), "targets": []}
        lock_type, _, engine = name.removeprefix("redbolt ").rpartition(", ")
        native = engine == "native"
        plain = RedboltRow.title(self.reference_type, engine)
        if name != plain and plain in slices:
            result["of_lock"] = summary(ratios(row_slices, slices[plain]))
            if native:
                result["targets"].append(
                    at_most(self.max_ratio, self.reference_type, median(ratios(row_slices, slices[plain])))
                )
        java = f"Redisson, {REDISSON_TYPES.get(lock_type, '')}"
        if java in slices and java != name:
            result["peer"] = java
            speed = result["speed_redisson"] = summary(ratios(slices[java], row_slices))
            if native:
                result["targets"].append(at_least(2.0, "as fast as Redisson", speed["median"]))
        return result


class LockTypes(_LockTypeScenario):
    """Measures every single-server lock type."""

    best_cpu_pinning = "together"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, "types of locks, one node")
        urls = setup.urls[:1]
        self._java: PeerProcess | None = None
        for lock_type in (self.reference_type, *REDISSON_TYPES):
            self.add_redbolt(lock_type, urls)
        reason = missing()
        if reason is None:
            try:
                self._start_redisson(urls[0])
            except (Unavailable, PeerDied, RuntimeError, TimeoutError) as error:
                reason = str(error).splitlines()[0]
        if reason is not None:
            self.skip_peer("Redisson", reason)

    def _start_redisson(self, url: str) -> None:
        self._java = JavaPeer(tuning=["-XX:+UseSerialGC"])
        client = JavaRedisson(self._java, url)
        for type in REDISSON_TYPES.values():
            self.rows.append(_RedissonRow(self._java, client, type, self.setup.key()))

    def close(self) -> None:
        """Close all connections, and stop the JVM that runs Redisson."""
        super().close()
        if self._java is not None:
            self._java.close()
            self._java = None

    @property
    def versions(self) -> list[str]:
        """The Redisson version, if Redisson is running."""
        return [f"Redisson {self._java.version}"] if self._java else []


class MultiNodeLockTypes(_LockTypeScenario):
    """Compares ReentrantRedLock with RedLock."""

    reference_type = "RedLock"

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup, f"types of locks, {len(setup.urls)} nodes")
        for lock_type in (self.reference_type, "ReentrantRedLock"):
            self.add_redbolt(lock_type, setup.urls)
