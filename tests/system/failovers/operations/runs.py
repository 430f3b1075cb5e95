"""Plays one plan: a run that looks for losses, with more workers and an operation before its failover."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, ExitStack
from itertools import product
from pathlib import Path
from typing import Any

from redbolt._redis.protocol.replicas import STALL_NS
from redbolt.local import LocalNode
from tests.support.clients import eventually
from tests.support.timing_checks import TimingFailure
from tests.system.failovers.losses.processes import WorkerGroup
from tests.system.failovers.losses.runs import Run
from tests.system.failovers.operations import replicas
from tests.system.failovers.operations.plans import OperationPlan
from tests.system.failovers.operations.roles import BUSY_WORKERS, IDLE_WORKERS, SHORT_LIVED_WORKERS
from tests.system.failovers.operations.standstills import longest_standstill, slowest_sale
from tests.system.failovers.runs import Outcome, until_conclusive
from tests.system.failovers.servers import STEP_TIMEOUT, ask

COUNTED_AFTER_NS = 2_000_000_000
"""A replica is counted at most this long after it has caught up. An earlier promotion may lose writes."""


def play(plan: OperationPlan, release: str | None = None) -> Outcome:
    return until_conclusive(lambda folder: OperationRun(plan, folder, release).play())


class OperationRun(Run):
    def __init__(self, plan: OperationPlan, folder: Path, release: str | None) -> None:
        super().__init__(plan, folder, release)
        self._operation_began = 0
        self._failover_began = 0

    def play(self) -> Outcome:
        """Keep each message of the log once. After a loss, each short-lived worker repeats the same."""
        outcome = super().play()
        first_lines: dict[str, str] = {}
        for line in outcome.log.splitlines():
            _, _, message = line.lstrip().partition(" ")
            first_lines.setdefault(message, line)
        outcome.log = "\n".join(first_lines.values())
        return outcome

    def _start_parents(self, stack: ExitStack) -> None:
        super()._start_parents(stack)
        module = "tests.system.failovers.operations.worker"
        self._visitors = WorkerGroup(module, self._release, self._log, stack)
        self._groups.append(self._visitors)

    def _setup(self) -> dict[str, Any]:
        setup = super()._setup()
        if self._plan.deployment == "sentinel":
            # On a busy machine, a new process would hear too few sentinels, which is a documented limit.
            setup["url"] += "?sentinel_socket_timeout=2"
        return setup

    def _prepare_failover(self) -> None:
        self._wake_idle_workers()
        self._await_sales(IDLE_WORKERS | SHORT_LIVED_WORKERS, 0, "before the operation")
        self._operation_began = time.monotonic_ns()
        deployment = self._deployment
        is_upgrade = self._plan.operation == "upgrade"
        for replica in reversed(deployment.replicas) if is_upgrade else [deployment.successor]:
            self._operate_on(replica)
            self._await_count(replica)
        super()._prepare_failover()

    def _operate_on(self, replica: LocalNode) -> None:
        """The trouble lasts until each worker has sold in it, and longer than a stall."""
        self._note(f"'{self._plan.operation}' of {replica.port} begins")
        with self._trouble(replica):
            began = time.monotonic_ns()
            self._wake_idle_workers()
            self._await_sales(IDLE_WORKERS | SHORT_LIVED_WORKERS, began, "in the operation")
            self._await_sales(BUSY_WORKERS, began + STALL_NS, "in the operation")
        self._note(f"'{self._plan.operation}' of {replica.port} ends")

    def _trouble(self, replica: LocalNode) -> AbstractContextManager[Any]:
        match self._plan.operation:
            case "upgrade" | "restart":
                return replicas.restarting(self._deployment, replica)
            case "resync":
                return replicas.resyncing(self._deployment)
            case "hang":
                return replicas.hanging(replica)
            case _:
                return replicas.Lagging(replica, self._plan.delay)

    def _await_count(self, replica: LocalNode) -> None:
        """Wait until all workers must have counted the replica. The idle ones make no call meanwhile."""
        deployment = self._deployment
        eventually(deployment.is_replicating, STEP_TIMEOUT, "the replicas are online")
        offset = ask(deployment.primary, "INFO", "replication")["master_repl_offset"]
        eventually(lambda: deployment.confirmed_offset(replica) > offset, STEP_TIMEOUT, "it catches up")
        self._note(f"{replica.port} has caught up")
        self._await_sales(BUSY_WORKERS, time.monotonic_ns() + COUNTED_AFTER_NS, "after the operation")

    def _fail_over(self) -> None:
        if not self._deployment.is_replicating():
            raise TimingFailure("a replica has failed after the operation")
        self._failover_began = time.monotonic_ns()
        super()._fail_over()

    def _hold_back(self) -> None:
        replicas.hold_back(self._deployment.successor)
        self._wake_idle_workers()

    def _replace_primary(self) -> None:
        super()._replace_primary()
        successor = self._deployment.successor
        if self._plan.lag:
            self._deployment.cut_off_successor()  # it discards what was held back
            replicas.let_through(successor)
        else:
            # From the promotion until the sentinels report it, the old primary takes writes that are lost.
            eventually(lambda: replicas.is_promoted(successor), STEP_TIMEOUT, "it is promoted")
            self._wake_idle_workers()

    def _await_recovery(self) -> None:
        replaced = time.monotonic_ns()
        super()._await_recovery()
        self._wake_idle_workers()
        self._await_sales(IDLE_WORKERS | SHORT_LIVED_WORKERS, replaced, "after the failover")

    def _judge(self, server: LocalNode) -> None:
        super()._judge(server)
        if self._failover_began:
            entries = self._journal.read()
            last_call = max(entry.ended for entry in entries if entry.worker in BUSY_WORKERS)
            self._measure("operation", self._operation_began, self._failover_began)
            self._measure("failover", self._failover_began, last_call)

    def _measure(self, phase: str, start: int, end: int) -> None:
        entries = self._journal.read()
        standstill = longest_standstill(entries, start, end)
        idle = slowest_sale(entries, IDLE_WORKERS, start, end)
        short_lived = slowest_sale(entries, SHORT_LIVED_WORKERS, start, end)
        self._outcome.measurements.append(
            f"longest standstill in the {phase}: {standstill};"
            f" slowest sale: {idle:.1f} s idle, {short_lived:.1f} s short-lived"
        )

    def _wake_idle_workers(self) -> None:
        self._visitors.send("visit")

    def _await_sales(self, workers: set[str], since: int, phase: str) -> None:
        self._await_entries(set(product(["sale"], workers)), since, f"each worker sells {phase}")
