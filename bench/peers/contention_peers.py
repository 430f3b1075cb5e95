"""The other libraries (peers) in the contended-lock benchmarks. Each runs in its own environment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from bench.harness import environments

__all__ = ["CONTENTION_PEERS", "ContentionPeer"]

HERE = Path(__file__).parent
ROOT = HERE.parent.parent


@dataclass(frozen=True)
class ContentionPeer:
    """A library that `bench.stock` and `bench.handoff` compare redbolt with.

    Attributes:
        name: the title of its row, with an explanation if the name is not clear.
        library: its name in `bench.harness.lock_adapters.LIBRARIES`.
        packages: the packages whose versions are reported; the first one names the environment.
        is_multi_node: True if the library is compared with RedLock, False if with Lock.
        poll_interval: its mean polling interval in seconds; 0 if it waits for notifications instead.
        runs_stock: whether `bench.stock` runs it, too.
    """

    name: str
    library: str
    packages: tuple[str, ...]
    is_multi_node: bool
    poll_interval: float = 0
    runs_stock: bool = True

    def program(self, worker: str) -> tuple[list[str], dict[str, str]]:
        """Return the command line and environment variables for a worker, such as ``stock_worker``.

        The library is installed first if needed.

        Raises:
            Unavailable: the library cannot run on this machine.
        """
        if self.library == "node-redlock":
            modules = environments.node_modules("node-redlock")
            return ["node", str(HERE / f"{worker}.js")], {"NODE_PATH": str(modules)}
        interpreter = environments.python(self.packages[0])
        module = "bench." + worker.replace("_", ".")
        return [str(interpreter), "-P", "-m", module], {"PYTHONPATH": str(ROOT)}


CONTENTION_PEERS = (
    ContentionPeer(
        "python-redis-lock", "python-redis-lock", ("python-redis-lock", "redis", "hiredis"), False
    ),
    ContentionPeer("redlock-ng", "redlock-ng", ("redlock-ng", "redis", "hiredis"), True, 0.2),
    ContentionPeer("node redlock", "node-redlock", (), True, 0.2),
    ContentionPeer("pottery Redlock", "pottery", ("pottery", "redis", "hiredis"), True, 0.1, False),
)
