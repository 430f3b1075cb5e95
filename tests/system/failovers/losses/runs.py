"""Plays one plan: starts its servers and workers, causes the failover, and asks the witness."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import redis

from redbolt._redis.protocol.replicas import STALL_NS
from tests.support.clients import eventually
from tests.support.timing_checks import TimingFailure
from tests.system.failovers.losses import journal, witness
from tests.system.failovers.losses.deployments import Cluster, Sentinels
from tests.system.failovers.losses.journal import CONTENDED, UNCONTENDED, Journal
from tests.system.failovers.losses.plans import WORKERS, LossPlan
from tests.system.failovers.runs import Outcome, until_conclusive
from tests.system.failovers.servers import STEP_TIMEOUT, ask
from tests.system.recovery.process import ENVIRONMENT, ROOT


def play(plan: LossPlan) -> Outcome:
    return until_conclusive(lambda folder: Run(plan, folder).play())


class Run:
    def __init__(self, plan: LossPlan, folder: Path) -> None:
        self._plan, self._folder = plan, folder
        self._outcome = Outcome(plan)
        self._origin = time.monotonic()
        self._log = folder / "log"
        self._journal = Journal(folder / "journal")

    def play(self) -> Outcome:
        self._log.touch()
        try:
            with ExitStack() as stack:
                self._start(stack)
                self._fail_over()
                self._await_calls(time.monotonic_ns(), "after")
                self._stop_workers()
                self._judge()
        except (TimingFailure, TimeoutError, redis.RedisError) as error:
            self._outcome.gaps.append(str(error))
        self._outcome.log = self._log.read_text(errors="replace")
        return self._outcome

    def _start(self, stack: ExitStack) -> None:
        self._start_parent(stack)  # it imports redbolt while the servers start
        kind = Cluster if self._plan.deployment == "cluster" else Sentinels
        self._deployment = deployment = kind(self._plan, stack)
        ask(deployment.primary, "SET", journal.STOCK + journal.ARTICLE, journal.UNITS)
        ask(deployment.primary, "SET", witness.FENCE_COUNTER, witness.FIRST_FENCE)
        eventually(deployment.is_replicating, STEP_TIMEOUT, "the replicas are online")
        self._start_workers()
        self._await_calls(0, "before")  # each worker has now counted the replicas
        time.sleep(self._plan.lead)

    def _start_parent(self, stack: ExitStack) -> None:
        environment = {**os.environ, **ENVIRONMENT}
        environment.pop("REDBOLT_ENGINE", None)
        with self._log.open("ab") as log:
            self._parent = subprocess.Popen(
                [sys.executable, "-m", "tests.system.failovers.losses.worker"],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        stack.enter_context(self._parent)
        stack.callback(self._kill_workers)

    def _kill_workers(self) -> None:
        if self._parent.returncode is None:  # it is not reaped yet, so the group is still ours
            with suppress(ProcessLookupError):
                os.killpg(self._parent.pid, signal.SIGKILL)

    def _start_workers(self) -> None:
        setup = {
            "url": self._deployment.url,
            "options": {"replicas": 0} if self._plan.is_control else {},
            # A control run loses sales on purpose, and its stock must go on selling.
            "stock_options": {"fail_on_data_loss": False} if self._plan.is_control else {},
            "pause": self._plan.pause,
            "seed": self._plan.seed,
            "journal": str(self._folder / "journal"),
            "origin": self._origin,
        }
        self._parent.stdin.write(json.dumps(setup).encode() + b"\n")
        self._parent.stdin.flush()

    def _fail_over(self) -> None:
        deployment, kind = self._deployment, self._plan.failover
        if deployment.named_ports() != {deployment.primary.port}:
            raise TimingFailure("another failover came before that of the plan")
        self._note(f"failover '{kind}' from {deployment.primary.port} to {deployment.successor.port}")
        began = time.monotonic_ns()
        if self._plan.lag:
            deployment.cut_off_successor()
            time.sleep(self._plan.lag)

        if kind == "crash":
            deployment.primary.kill()
        elif kind == "hang":
            deployment.primary.pause()
        else:
            deployment.request_failover(kind)
        # A replica that the workers have stopped waiting for is a documented limit.
        if self._plan.lag and time.monotonic_ns() - began >= STALL_NS:
            raise TimingFailure("the machine has stalled while the successor was cut off")

        eventually(deployment.is_replaced, STEP_TIMEOUT, "the successor is the primary")
        self._note("the successor is the primary")
        if kind == "hang":
            deployment.primary.resume()

    def _await_calls(self, since: int, phase: str) -> None:
        """Wait for a later call of each kind: from each worker, or from any if they contend."""
        wanted = {(kind, "/".join(worker)) for kind in UNCONTENDED for worker in WORKERS}
        wanted |= {(kind, "any") for kind in CONTENDED}

        def has_all() -> bool:
            for entry in self._journal.read():
                if (entry.ended if entry.kind in CONTENDED else entry.began) > since:
                    wanted.difference_update({(entry.kind, entry.worker), (entry.kind, "any")})
            time.sleep(0.05)
            assert not wanted, f"no call has succeeded of {sorted(wanted)}"
            return True

        eventually(has_all, STEP_TIMEOUT, f"each kind of call succeeds {phase} the failover")

    def _stop_workers(self) -> None:
        self._parent.stdin.close()
        eventually(lambda: self._parent.poll() is not None, STEP_TIMEOUT, "the workers end")
        if self._parent.returncode:
            self._outcome.violations.append("a worker has crashed")

    def _judge(self) -> None:
        outcome, entries = self._outcome, self._journal.read()
        if not self._deployment.is_replaced():
            raise TimingFailure("another failover came after that of the plan")
        found = defaultdict(list)
        with redis.Redis.from_url(
            self._deployment.successor.unix_url, decode_responses=True, encoding_errors="replace"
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
