"""The other libraries (peers) in the contended-lock benchmarks. Each runs in its own environment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from bench.harness import environments

__all__ = ["CONTENDING", "Contending"]

HERE = Path(__file__).parent
ROOT = HERE.parent.parent


@dataclass(frozen=True)
class Contending:
    """A library that `bench.stock` and `bench.handoff` compare redbolt with.

    Attributes:
        name: the title of its row, with an explanation if the name is not clear.
        library: its name in `bench.harness.contenders.LIBRARIES`.
        packages: the packages whose versions are reported; the first one names the environment.
        many_nodes: True if the library is compared with RedLock, False if with Lock.
        polls: its mean polling interval in seconds; 0 if it waits for notifications instead.
        stock: whether `bench.stock` runs it, too.
    """

    name: str
    library: str
    packages: tuple[str, ...]
    many_nodes: bool
    polls: float = 0
    stock: bool = True

    def program(self, what: str) -> tuple[list[str], dict[str, str]]:
        """Return the command line and environment variables for a worker, such as ``stock_worker``.

        The library is installed first if needed.

        Raises:
            Unavailable: the library cannot run on this machine.
        """
        if self.library == "node-redlock":
            modules = environments.node_modules("node-redlock")
            return ["node", str(HERE / f"{what}.js")], {"NODE_PATH": str(modules)}
        interpreter = environments.python(self.packages[0])
        module = "bench." + what.replace("_", ".")
        return [str(interpreter), "-P", "-m", module], {"PYTHONPATH": str(ROOT)}


CONTENDING = (
    Contending("python-redis-lock", "python-redis-lock", ("python-redis-lock", "redis", "hiredis"), False),
    Contending("redlock-ng", "redlock-ng", ("redlock-ng", "redis", "hiredis"), True, 0.2),
    Contending("node redlock", "node-redlock", (), True, 0.2),
    Contending("pottery Redlock", "pottery", ("pottery", "redis", "hiredis"), True, 0.1, False),
)
