"""Redisson for Java as a peer: build its driver, run it, and use its locks as Python objects."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .clients import HasAddress
from .peers import INSTALL_TIMEOUT, Call, PeerProcess, build_once, environment

__all__ = ["JavaLock", "JavaPeer", "JavaRedisson", "built", "missing"]

ROOT = Path(__file__).parents[2]
SOURCES = ROOT / "tests/long/interop/redisson"
OLDEST_JAVA = 25
FAST_START_OPTIONS = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")  # halves the time of a short Java run


def missing() -> str | None:
    """The reason why Redisson cannot run on this machine; None if it can."""
    for command in ("java", "javac", "mvn"):
        if shutil.which(command) is None:
            return f"{command} is not installed (.ci/toolchain installs Java and Maven)"
    version = subprocess.run(["javac", "-version"], capture_output=True, text=True, env=environment())
    found = re.search(r"javac (\d+)", version.stdout + version.stderr)  # Java 8 writes to standard error
    if found is None or int(found[1]) < OLDEST_JAVA:
        return f"the driver of Redisson needs Java {OLDEST_JAVA} or newer, not {found and found[0]}"
    return None


def built(
    store: Path = ROOT / "build" / "redisson", limit: float = INSTALL_TIMEOUT, sources: Path = SOURCES
) -> Path:
    """Return the folder with the compiled driver and its libraries in ``target``, and build it if necessary;
    see `build_once`.
    """
    paths = [sources / "pom.xml", *sorted((sources / "src").glob("*.java"))]
    files = {str(path.relative_to(sources)): path.read_bytes() for path in paths}
    options = f"MAVEN_OPTS={os.environ.get('MAVEN_OPTS', '')} {' '.join(FAST_START_OPTIONS)}"
    maven = ["mvn", "--batch-mode", "--quiet", "compile", "dependency:copy-dependencies"]
    return build_once(store, files, ["env", options, *maven], limit)


class JavaPeer(PeerProcess):
    """A Java process that runs ``tests/long/interop/redisson``. Its ``version`` is that of Redisson.

    Args:
        tuning: options for Java; by default they suit a program that runs seconds.
    """

    def __init__(self, tuning: Sequence[str] = FAST_START_OPTIONS) -> None:
        target = built() / "target"
        # Suppress SLF4J's warning that no logger is configured.
        options = [*tuning, "-Xmx256m", "-Dslf4j.internal.verbosity=ERROR"]
        super().__init__("java", ["java", *options, "-cp", f"{target}/classes:{target}/lib/*", "Driver"])


class JavaRedisson:
    """A Redisson client with its own connections.

    Args:
        peer: the process that runs the library.
        server: its server, or the URL.
        watchdog_ms: ``lockWatchdogTimeout``: the lease of locks without an explicit one, renewed every third
            of it; default 30 000.

    Attributes:
        id: the first part of its owner ids.
    """

    def __init__(self, peer: PeerProcess, server: HasAddress | str, watchdog_ms: int | None = None) -> None:
        self._peer = peer
        url = server if isinstance(server, str) else server.url
        self.id: str = peer.call("open", url=url, watchdog_ms=watchdog_ms, timeout=20)

    def start(self, op: str, *, thread: str | None = None, **args: Any) -> Call:
        """Start an operation of ``tests/long/interop/redisson/src/Driver.java``.

        Args:
            op: its name, such as "semaphore.acquire".
            thread: the thread that runs it, by any name; None for one that runs nothing else.
            args: its arguments.
        """
        thread_id = None if thread is None else f"{self.id} {thread}"
        return self._peer.start(op, client=self.id, thread=thread_id, **args)

    def call(self, op: str, *, timeout: float = 5.0, **args: Any) -> Any:
        """Run an operation and return its result, as `start` and `Call.result` do."""
        return self.start(op, **args).result(timeout)

    def lock(self, name: str, thread: str = "1", type: str = "lock") -> JavaLock:
        """The lock of that name for that thread. Equal arguments give the same lock.

        Args:
            name: the name of the lock.
            thread: the thread that uses it.
            type: "lock", "fair", "fenced", "read" or "write".
        """
        return JavaLock(self, name, thread, type)

    def close(self) -> None:
        """Close its connections and stop its watchdog."""
        self.call("close")


class JavaLock:
    """A lock of `JavaRedisson`. Times are in milliseconds. Without ``lease_ms`` it is renewed.

    Attributes:
        owner: its field in the hash.
    """

    def __init__(self, client: JavaRedisson, name: str, thread: str, type: str) -> None:
        self._client, self._thread = client, thread
        self._identity = {"name": name, "type": type}
        self.owner: bytes = self._call_as_owner("owner").encode()

    def _start(self, op: str, **args: Any) -> Call:
        return self._client.start(f"lock.{op}", thread=self._thread, **self._identity, **args)

    def _call_as_owner(self, op: str, **args: Any) -> Any:
        """Run an operation in the lock's Java thread, after that thread's earlier operations."""
        return self._start(op, **args).result()

    def _call_in_other_thread(self, op: str) -> Any:
        """Run an operation in another thread."""
        return self._client.call(f"lock.{op}", **self._identity)

    def start_lock(self, lease_ms: int | None = None) -> Call:
        """Start to wait for the lock. The call is done when the lock is granted, and records the time."""
        return self._start("lock", lease_ms=lease_ms)

    def lock(self, lease_ms: int | None = None) -> None:
        """Wait until the lock is granted."""
        self.start_lock(lease_ms).result()

    def start_try_lock(self, wait_ms: int | None = None, lease_ms: int | None = None) -> Call:
        """Start to wait for the lock, at most ``wait_ms``. The result is whether it was granted."""
        return self._start("try_lock", wait_ms=wait_ms, lease_ms=lease_ms)

    def try_lock(self, wait_ms: int | None = None, lease_ms: int | None = None) -> bool:
        """Wait for the lock, at most ``wait_ms``. Returns whether it was granted."""
        return bool(self.start_try_lock(wait_ms, lease_ms).result(5 + (wait_ms or 0) / 1000))

    def start_unlock(self) -> Call:
        """Start to release one hold. The call records the time at which that has ended."""
        return self._start("unlock")

    def unlock(self) -> None:
        """Release one hold.

        Raises:
            PeerError: with the name "IllegalMonitorStateException" if this thread does not hold it.
        """
        self.start_unlock().result()

    def start_count(self, counter: str, times: int) -> Call:
        """Start to increment a counter ``times`` times, each time with a GET and a SET under the lock."""
        return self._start("count", counter=counter, times=times)

    def force_unlock(self) -> bool:
        """Delete the lock, whoever holds it. Returns whether it was held."""
        return bool(self._call_in_other_thread("force_unlock"))

    def is_locked(self) -> bool:
        """Whether any client holds the lock."""
        return bool(self._call_in_other_thread("is_locked"))

    def has_sleeper(self) -> bool:
        """Whether any Java thread is waiting for an unlock message."""
        return bool(self._call_in_other_thread("has_sleeper"))

    def ttl_ms(self) -> int:
        """The time until the lease ends, whoever holds the lock; -2 if nobody does."""
        return int(self._call_in_other_thread("ttl_ms"))

    def is_held(self) -> bool:
        """Whether this thread holds the lock."""
        return bool(self._call_as_owner("is_held"))

    def hold_count(self) -> int:
        """The number of holds of this thread."""
        return int(self._call_as_owner("hold_count"))
