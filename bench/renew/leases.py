"""Measures the cost of renewing many leases in one process: the first part of ``python -m bench renew``."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import redis

from bench.cycles.scenarios import Result, Scenario, Setup
from bench.harness.environments import Unavailable
from bench.peers import Contending, Process, Redbolt
from bench.renew.worker import CROWDS
from redbolt.local import LocalNode

__all__ = ["NORM", "PEER", "Crowd", "Leases", "Program", "Size", "figures", "targets"]

ROOT = Path(__file__).parents[2]
REPLY_TIMEOUT = 60.0
"""The extra seconds allowed for a worker's reply, and also the seconds allowed per 1,000 acquires."""


@dataclass(frozen=True)
class Size:
    """The number of leases, their length in seconds, and how long they are held once all are acquired."""

    leases: int
    lease_s: float
    seconds: float

    @property
    def title(self) -> str:
        return f"{self.leases:,} renewed leases of {self.lease_s:g} s, held for {self.seconds:g} s"


PEER = Size(200, 3, 6)
"""The smaller workload for libraries that use one renewal thread per lock."""
NORM = Size(10_000, 30, 45)
"""The default workload. The CPU limit `MOST_CPU` is defined for this workload."""
MOST_CPU = 10
"""The highest allowed CPU use, in per cent of one core."""


def _own() -> tuple[list[str], dict[str, str]]:
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return [sys.executable, "-P", "-m", "bench.renew.worker"], {"PYTHONPATH": os.pathsep.join(paths)}


@dataclass(frozen=True)
class Program:
    """Describes a worker program: its lock library, the library's options, and the command that starts it."""

    library: str
    options: Mapping[str, Any] = field(default_factory=dict)
    packages: Sequence[str] = ()
    started: tuple[list[str], dict[str, str]] = field(default_factory=_own)


class Crowd:
    """A benchmark row that controls a worker process holding many leases.

    Raises:
        ImportError: the library is missing, or does not support the options.
        Unavailable: the worker process failed to start.
    """

    def __init__(self, name: str, program: Program, nodes: Sequence[LocalNode], size: Size) -> None:
        self.name = name
        self.program = program
        self.size = size
        self._nodes = nodes
        command, env = program.started
        self._process = Process(
            name,
            command,
            [node.url for node in nodes],
            env,
            library=program.library,
            options=dict(program.options),
            packages=list(program.packages),
            lease_s=size.lease_s,
        )
        self.versions = self._process.versions

    def run(self, key: str) -> Result:
        """Let the process acquire and renew the leases, and return the measurements.

        Raises:
            RuntimeError: the process failed, or did not finish in time.
        """
        process, size = self._process, self.size
        process.say({"key": key, "leases": size.leases})
        done = process.hear(REPLY_TIMEOUT * (1 + size.leases / 1000))
        before, begin = cpu_s(self._nodes), time.monotonic()
        process.say({"seconds": size.seconds})
        done |= process.hear(size.seconds + REPLY_TIMEOUT)
        after, took = cpu_s(self._nodes), time.monotonic() - begin
        row = figures(self.name, len(self._nodes), size.leases, done)
        if before is not None and after is not None:
            row["nodes_percent"] = (after - before) / took * 100
        return row

    def close(self) -> None:
        """Stop the worker process."""
        self._process.close()


def cpu_s(nodes: Sequence[LocalNode]) -> float | None:
    """Return the CPU seconds that the servers have used so far; None if the system does not show them."""
    ticks = 0
    for node in nodes:
        try:
            stat = Path(f"/proc/{node.pid}/stat").read_text()
        except FileNotFoundError:
            return None
        user, system = stat[stat.rindex(")") + 2 :].split()[11:13]
        ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")


def figures(name: str, nodes: int, leases: int, done: Mapping[str, Any]) -> Result:
    """Build the result of a row from the output of its process; see `bench.renew.worker.measured`."""
    row: Result = {
        "row": name,
        "nodes": nodes,
        "leases": leases,
        "acquired_s": done["acquired_s"],
        "cpu_percent": done["cpu_s"] / done["seconds"] * 100,
        "renewals_rate": done["renewals"] / done["seconds"],
        "least": done["least"],
        "failed": done["failed"],
        "lost": done["lost"],
        "targets": [],
    }
    if done["renewals"]:
        row["ms_per_1000"] = done["cpu_s"] / done["renewals"] * 1e6
    for what in ("sockets", "threads"):
        first, last = done[what]
        if first is not None and last is not None:
            row[what] = {"first": first, "last": last}
    return row


def targets(row: Result, size: Size) -> list[Result]:
    """Check a redbolt row against its targets. The CPU limit applies only at the default renewal rate."""
    verdicts = []
    if size.leases * NORM.lease_s == NORM.leases * size.lease_s:
        verdicts.append(_at_most(MOST_CPU, "CPU %", row["cpu_percent"]))
    verdicts.append(_at_most(0, "lost", row["lost"]))
    if "threads" in row:
        verdicts.append(_at_most(1, "threads beside the main one", max(row["threads"].values()) - 1))
    if "sockets" in row:
        # Each server has one socket for acquires and one for renewals.
        verdicts.append(_at_most(2, "sockets per node", max(row["sockets"].values()) / row["nodes"]))
    return verdicts


def _at_most(bound: float, what: str, measured: float) -> Result:
    return {"target": f"{what} <= {bound:g}", "measured": measured, "met": measured <= bound}


class Leases(Scenario):
    """Holds many renewed leases on all servers with each engine.

    A peer library holds fewer and shorter leases, on one server.
    """

    fastest = "free"

    def __init__(
        self, setup: Setup, nodes: Sequence[LocalNode], size: Size, peers: Sequence[Contending] = ()
    ) -> None:
        super().__init__(setup, size.title)
        self.nodes = nodes
        self.crowds: list[Crowd] = []
        try:
            for engine in setup.engines:
                self.crowd(Redbolt.title("RedLock", engine), Program("redbolt", {"engine": engine}), size)
            for peer in peers:
                if peer.library in CROWDS:
                    self.peer(peer)
        except BaseException:
            self.close()  # __init__ failed, so the caller has no object to close
            raise

    def crowd(self, title: str, program: Program, size: Size) -> None:
        """Add a row. A missing engine is noted in the report, or an error if it was chosen explicitly."""
        try:
            self.crowds.append(Crowd(title, program, self.nodes, size))
        except ImportError as error:
            if self.setup.forced:
                raise
            self.missing.append({"row": title, "missing": f"not run: {error}"})

    def peer(self, peer: Contending) -> None:
        """Add a row for a peer library, installing the library in its own environment if needed."""
        title = f"{peer.name}, leases of {PEER.lease_s:g} s for {PEER.seconds:g} s"
        try:
            program = Program(peer.library, {}, peer.packages, peer.program("renew_worker"))
            self.crowds.append(Crowd(title, program, self.nodes[:1], PEER))
        except (ImportError, Unavailable) as error:
            self.leave_out(title, str(error))

    @property
    def steps(self) -> int:
        return len(self.crowds)

    @property
    def versions(self) -> list[str]:
        return [crowd.versions for crowd in self.crowds if crowd.versions]

    def run(self, step: Callable[[], None]) -> Result:
        """Measure one row after the other. All keys are deleted before the next row starts."""
        rows = []
        for crowd in self.crowds:
            try:
                rows.append(self.measure(crowd))
            except RuntimeError as error:
                print(f"bench: {error}", file=sys.stderr, flush=True)
                why = str(error).splitlines()[-1]
                rows.append({"row": crowd.name, "missing": f"**broke: {why}**", "broke": True})
            finally:
                crowd.close()
            for node in self.nodes:
                with redis.Redis.from_url(node.url) as client:
                    client.flushall()
            step()
        return {"title": self.title, "rows": rows + self.missing}

    def measure(self, crowd: Crowd) -> Result:
        """Measure one row. redbolt's performance targets are binding only for the native engine."""
        row = crowd.run(self.setup.key())
        if crowd.program.library == "redbolt":
            row["targets"] = targets(row, crowd.size)
            row["informs"] = crowd.program.options["engine"] != "native"
        return row

    def close(self) -> None:
        """Stop all worker processes."""
        for crowd in self.crowds:
            crowd.close()
