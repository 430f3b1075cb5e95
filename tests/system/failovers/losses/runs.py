"""Plays one plan: starts its servers and workers, causes the failover, and asks the witness."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import redis

from redbolt._redis.protocol.replicas import STALL_NS
from redbolt.local import LocalNode
from tests.support.clients import eventually
from tests.support.timing_checks import TimingFailure
from tests.system.failovers.losses import journal, witness
from tests.system.failovers.losses.deployments import Cluster, Sentinels
from tests.system.failovers.losses.journal import CONTENDED, UNCONTENDED, Journal
from tests.system.failovers.losses.plans import WORKERS, LossPlan
from tests.system.failovers.losses.processes import WorkerGroup
from tests.system.failovers.runs import Outcome, has_native_engine, until_conclusive
from tests.system.failovers.servers import STEP_TIMEOUT, ask


def play(plan: LossPlan, release: str | None = None) -> Outcome:
    return until_conclusive(lambda folder: Run(plan, folder, release).play())


class Run:
    def __init__(self, plan: LossPlan, folder: Path, release: str | None) -> None:
        self._plan, self._folder, self._release = plan, folder, release
        self._groups: list[WorkerGroup] = []
        self._outcome = Outcome(plan)
        self._origin = time.monotonic()
        self._log = folder / "log"
        self._journal = Journal(folder / "journal")

    def play(self) -> Outcome:
        self._log.touch()
        with self._noting_gaps(), ExitStack() as stack:
            self._start(stack)
            self._judge(self._run_workers())
        self._outcome.log = self._log.read_text(errors="replace")
        return self._outcome

    @contextmanager
    def _noting_gaps(self) -> Iterator[None]:
        try:
            yield
        except (TimingFailure, TimeoutError, redis.RedisError) as error:
            self._outcome.gaps.append(str(error))

    def _run_workers(self) -> LocalNode:
        """Return the server that must have their writes.

        A loss can keep later calls from succeeding. So such a run is judged too, or it would be repeated.
        """
        for group in self._groups:
            group.send(self._setup())
        with self._noting_gaps():
            self._await_calls(0, "before")  # each worker has now counted the replicas
            self._prepare_failover()
        if self._outcome.gaps:
            return self._deployment.primary

        self._fail_over()
        with self._noting_gaps():
            self._await_recovery()
        return self._deployment.successor

    def _start(self, stack: ExitStack) -> None:
        self._start_parents(stack)  # they import redbolt while the servers start
        kind = Cluster if self._plan.deployment == "cluster" else Sentinels
        self._deployment = deployment = kind(self._plan, stack)
        ask(deployment.primary, "SET", journal.STOCK + journal.ARTICLE, journal.UNITS)
        ask(deployment.primary, "SET", witness.FENCE_COUNTER, witness.FIRST_FENCE)
        eventually(deployment.is_replicating, STEP_TIMEOUT, "the replicas are online")

    def _start_parents(self, stack: ExitStack) -> None:
        module = "tests.system.failovers.losses.worker"
        self._groups.append(WorkerGroup(module, self._release, self._log, stack))

    def _setup(self) -> dict[str, Any]:
        options: dict[str, Any] = {"replicas": 0} if self._plan.is_control else {}
        if not has_native_engine(self._release):
            options["engine"] = "pure"
        return {
            "url": self._deployment.url,
            "options": options,
            # A control run loses sales on purpose, and its stock must go on selling.
            "stock_options": {"fail_on_data_loss": False} if self._plan.is_control else {},
            "pause": self._plan.pause,
            "seed": self._plan.seed,
            "journal": str(self._folder / "journal"),
            "origin": self._origin,
        }

    def _prepare_failover(self) -> None:
        time.sleep(self._plan.lead)

    def _fail_over(self) -> None:
        deployment, kind = self._deployment, self._plan.failover
        if deployment.named_ports() != {deployment.primary.port}:
            raise TimingFailure("another failover came before that of the plan")
        self._note(f"failover '{kind}' from {deployment.primary.port} to {deployment.successor.port}")
        began = time.monotonic_ns()
        if self._plan.lag:
            self._hold_back()
            time.sleep(self._plan.lag)
        self._replace_primary()
        # A replica that the workers have stopped waiting for is a documented limit.
        if self._plan.lag and time.monotonic_ns() - began >= STALL_NS:
            raise TimingFailure("the machine has stalled while the successor was cut off")

        eventually(deployment.is_replaced, STEP_TIMEOUT, "the successor is the primary")
        self._note("the successor is the primary")
        if kind == "hang":
            deployment.primary.resume()

    def _hold_back(self) -> None:
        self._deployment.cut_off_successor()

    def _replace_primary(self) -> None:
        if self._plan.failover == "crash":
            self._deployment.primary.kill()
        elif self._plan.failover == "hang":
            self._deployment.primary.pause()
        else:
            self._deployment.request_failover(self._plan.failover)

    def _await_recovery(self) -> None:
        self._await_calls(time.monotonic_ns(), "after")

    def _await_calls(self, since: int, phase: str) -> None:
        """Wait for a later call of each kind: from each worker, or from any if they contend."""
        wanted = {(kind, "/".join(worker)) for kind in UNCONTENDED for worker in WORKERS}
        wanted |= {(kind, "any") for kind in CONTENDED}
        self._await_entries(wanted, since, f"each kind of call succeeds {phase} the failover")

    def _await_entries(self, wanted: set[tuple[str, str]], since: int, what: str) -> None:
        """Wait for a later entry for each pair of a kind and a worker, which may be "any"."""

        def has_all() -> bool:
            for entry in self._journal.read():
                if (entry.ended if entry.kind in CONTENDED else entry.began) > since:
                    wanted.difference_update({(entry.kind, entry.worker), (entry.kind, "any")})
            time.sleep(0.05)
            assert not wanted, f"no call has succeeded of {sorted(wanted)}"
            return True

        eventually(has_all, STEP_TIMEOUT, what)

    def _stop_workers(self) -> None:
        exit_codes = [group.stop() for group in self._groups]
        if any(exit_codes):
            self._outcome.violations.append("a worker has crashed")

    def _judge(self, server: LocalNode) -> None:
        self._stop_workers()
        outcome, entries = self._outcome, self._journal.read()
        if self._deployment.named_ports() != {server.port}:
            raise TimingFailure("there was a failover that is not in the plan")
        found = defaultdict(list)
        with redis.Redis.from_url(
            server.unix_url, decode_responses=True, encoding_errors="replace"
        ) as primary:
            for kind, loss in witness.losses(entries, primary):
                found[kind].append(loss)

        outcome.judged = len(entries)
        summaries = [f"{kind}, {len(each)} in all: {each[0]}" for kind, each in found.items()]
        if not self._plan.is_control:
            outcome.violations += [f"safety: {summary}" for summary in summaries]
            return
        outcome.excused += [f"with replicas=0, lost: {summary}" for summary in summaries]
        # The contended calls are too rare for a loss in each run.
        if missed := [kind for kind in UNCONTENDED if kind not in found]:
            outcome.gaps.append(f"with replicas=0, the witness has found no loss of: {', '.join(missed)}")

    def _note(self, step: str) -> None:
        with self._log.open("a") as log:
            print(f"{time.monotonic() - self._origin:6.2f} ---- {step}", file=log)
