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
from bench.peers import ContentionPeer, Process, RedboltRow
from bench.renew.worker import ADAPTERS
from redbolt.local import LocalNode

__all__ = [
    "DEFAULT_WORKLOAD",
    "PEER_WORKLOAD",
    "LeaseWorker",
    "Leases",
    "WorkerProgram",
    "Workload",
    "figures",
    "targets",
]

ROOT = Path(__file__).parents[2]
REPLY_TIMEOUT = 60.0
"""The extra seconds allowed for a worker's reply, and also the seconds allowed per 1,000 acquires."""


@dataclass(frozen=True)
class Workload:
    """The number of leases, their length in seconds, and how long they are held once all are acquired."""

    leases: int
    lease_s: float
    seconds: float

    @property
    def title(self) -> str:
        return f"{self.leases:,} renewed leases of {self.lease_s:g} s, held for {self.seconds:g} s"


PEER_WORKLOAD = Workload(200, 3, 6)
"""The smaller workload for libraries that use one renewal thread per lock."""
DEFAULT_WORKLOAD = Workload(10_000, 30, 45)
"""The default workload. The CPU limit `MAX_CPU_PERCENT` is defined for this workload."""
MAX_CPU_PERCENT = 10
"""The highest allowed CPU use, in per cent of one core."""


def _default_command() -> tuple[list[str], dict[str, str]]:
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    return [sys.executable, "-P", "-m", "bench.renew.worker"], {"PYTHONPATH": os.pathsep.join(paths)}


@dataclass(frozen=True)
class WorkerProgram:
    """Describes a worker program: its lock library, the library's options, and the command that starts it."""

    library: str
    options: Mapping[str, Any] = field(default_factory=dict)
    packages: Sequence[str] = ()
    command_and_env: tuple[list[str], dict[str, str]] = field(default_factory=_default_command)


class LeaseWorker:
    """A benchmark row that controls a worker process holding many leases.

    Raises:
        ImportError: the library is missing, or does not support the options.
        Unavailable: the worker process failed to start.
    """

    def __init__(
        self, name: str, program: WorkerProgram, nodes: Sequence[LocalNode], workload: Workload
    ) -> None:
        self.name = name
        self.program = program
        self.workload = workload
        self._nodes = nodes
        command, env = program.command_and_env
        self._process = Process(
            name,
            command,
            [node.url for node in nodes],
            env,
            library=program.library,
            options=dict(program.options),
            packages=list(program.packages),
            lease_s=workload.lease_s,
        )
        self.versions = self._process.versions

    def run(self, key: str) -> Result:
        """Let the process acquire and renew the leases, and return the measurements.

        Raises:
            RuntimeError: the process failed, or did not finish in time.
        """
        process, workload = self._process, self.workload
        process.send({"key": key, "leases": workload.leases})
        reply = process.receive(REPLY_TIMEOUT * (1 + workload.leases / 1000))
        before, begin = cpu_s(self._nodes), time.monotonic()
        process.send({"seconds": workload.seconds})
        reply |= process.receive(workload.seconds + REPLY_TIMEOUT)
        after, elapsed = cpu_s(self._nodes), time.monotonic() - begin
        row = figures(self.name, len(self._nodes), workload.leases, reply)
        if before is not None and after is not None:
            row["nodes_percent"] = (after - before) / elapsed * 100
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


def figures(name: str, nodes: int, leases: int, reply: Mapping[str, Any]) -> Result:
    """Build the result of a row from its worker's reply; see `bench.renew.worker.measure_renewals`."""
    row: Result = {
        "row": name,
        "nodes": nodes,
        "leases": leases,
        "acquired_s": reply["acquired_s"],
        "cpu_percent": reply["cpu_s"] / reply["seconds"] * 100,
        "renewals_rate": reply["renewals"] / reply["seconds"],
        "least": reply["least"],
        "failed": reply["failed"],
        "lost": reply["lost"],
        "targets": [],
    }
    if reply["renewals"]:
        row["ms_per_1000"] = reply["cpu_s"] / reply["renewals"] * 1e6
    for metric in ("sockets", "threads"):
        first, last = reply[metric]
        if first is not None and last is not None:
            row[metric] = {"first": first, "last": last}
    return row


def targets(row: Result, workload: Workload) -> list[Result]:
    """Check a redbolt row against its targets. The CPU limit applies only at the default renewal rate."""
    verdicts = []
    if workload.leases * DEFAULT_WORKLOAD.lease_s == DEFAULT_WORKLOAD.leases * workload.lease_s:
        verdicts.append(_at_most(MAX_CPU_PERCENT, "CPU %", row["cpu_percent"]))
    verdicts.append(_at_most(0, "lost", row["lost"]))
    if "threads" in row:
        verdicts.append(_at_most(1, "threads beside the main one", max(row["threads"].values()) - 1))
    if "sockets" in row:
        # Each server has one socket for acquires and one for renewals.
        verdicts.append(_at_most(2, "sockets per node", max(row["sockets"].values()) / row["nodes"]))
    return verdicts


def _at_most(bound: float, metric: str, measured: float) -> Result:
    return {"target": f"{metric} <= {bound:g}", "measured": measured, "met": measured <= bound}


class Leases(Scenario):
    """Holds many renewed leases on all servers with each engine.

    A peer library holds fewer and shorter leases, on one server.
    """

    best_cpu_pinning = "free"

    def __init__(
        self,
        setup: Setup,
        nodes: Sequence[LocalNode],
        workload: Workload,
        peers: Sequence[ContentionPeer] = (),
    ) -> None:
        super().__init__(setup, workload.title)
        self.nodes = nodes
        self.workers: list[LeaseWorker] = []
        try:
            for engine in setup.engines:
                self.add_worker(
                    RedboltRow.title("RedLock", engine),
                    WorkerProgram("redbolt", {"engine": engine}),
                    workload,
                )
            for peer in peers:
                if peer.library in ADAPTERS:
                    self.add_peer(peer)
        except BaseException:
            self.close()  # __init__ failed, so the caller has no object to close
            raise

    def add_worker(self, title: str, program: WorkerProgram, workload: Workload) -> None:
        """Add a row. A missing engine is noted in the report, or an error if it was chosen explicitly."""
        try:
            self.workers.append(LeaseWorker(title, program, self.nodes, workload))
        except ImportError as error:
            if self.setup.is_engine_forced:
                raise
            self.missing.append({"row": title, "missing": f"not run: {error}"})

    def add_peer(self, peer: ContentionPeer) -> None:
        """Add a row for a peer library, installing the library in its own environment if needed."""
        title = f"{peer.name}, leases of {PEER_WORKLOAD.lease_s:g} s for {PEER_WORKLOAD.seconds:g} s"
        try:
            program = WorkerProgram(peer.library, {}, peer.packages, peer.program("renew_worker"))
            self.workers.append(LeaseWorker(title, program, self.nodes[:1], PEER_WORKLOAD))
        except (ImportError, Unavailable) as error:
            self.skip_peer(title, str(error))

    @property
    def steps(self) -> int:
        return len(self.workers)

    @property
    def versions(self) -> list[str]:
        return [worker.versions for worker in self.workers if worker.versions]

    def run(self, step: Callable[[], None]) -> Result:
        """Measure one row after the other. All keys are deleted before the next row starts."""
        rows = []
        for worker in self.workers:
            try:
                rows.append(self.measure(worker))
            except RuntimeError as error:
                print(f"bench: {error}", file=sys.stderr, flush=True)
                reason = str(error).splitlines()[-1]
                rows.append({"row": worker.name, "missing": f"**broke: {reason}**", "broke": True})
            finally:
                worker.close()
            for node in self.nodes:
                with redis.Redis.from_url(node.url) as client:
                    client.flushall()
            step()
        return {"title": self.title, "rows": rows + self.missing}

    def measure(self, worker: LeaseWorker) -> Result:
        """Measure one row. redbolt's performance targets are binding only for the native engine."""
        row = worker.run(self.setup.key())
        if worker.program.library == "redbolt":
            row["targets"] = targets(row, worker.workload)
            row["informs"] = worker.program.options["engine"] != "native"
        return row

    def close(self) -> None:
        """Stop all worker processes."""
        for worker in self.workers:
            worker.close()
