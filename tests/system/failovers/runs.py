"""Plays one plan: starts its servers and workers, causes its failovers, and collects the violations."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import redis

from tests.support import old_release
from tests.support.clients import eventually
from tests.support.machine_stalls import StallMonitor, ThreadTimestamp
from tests.support.timing_checks import TimingFailure
from tests.support.tls import Certificate
from tests.system.failovers import newcomers, verdicts
from tests.system.failovers.agreements import Agreement, Observer
from tests.system.failovers.callers import LEASE, Call, Caller, running_workers
from tests.system.failovers.cluster import Cluster
from tests.system.failovers.crowds import Crowd
from tests.system.failovers.limits import Hang, Limits, reply_timeout
from tests.system.failovers.losses.plans import LossPlan
from tests.system.failovers.operations.plans import OperationPlan
from tests.system.failovers.plans import Plan
from tests.system.failovers.sentinels import SentinelGroup
from tests.system.failovers.servers import STEP_TIMEOUT, ask

ATTEMPTS = 3
AFTERMATH = 2  # seconds for which a resumed primary's late replies can still disturb the workers
PASSED, FAILED, INCONCLUSIVE = "passed", "FAILED", "INCONCLUSIVE"


@dataclass
class Outcome:
    """What a run has shown.

    Attributes:
        judged: the number of calls that the guarantee covered.
        excused: the violations that a documented limit excuses.
        gaps: why the run has not tested all of its plan.
        measurements: what the run reports without judging it.
        log: the steps of the run, and the workers' log.
    """

    plan: Plan | LossPlan | OperationPlan
    judged: int = 0
    excused: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    measurements: list[str] = field(default_factory=list)
    log: str = ""

    @property
    def verdict(self) -> str:
        if self.violations:
            return FAILED
        return INCONCLUSIVE if self.gaps or not self.judged else PASSED


def play(plan: Plan, release: str | None = None) -> Outcome:
    """Run a plan, with the workers on an earlier release if one is given."""
    if not has_native_engine(release):
        workers, new = (
            tuple(worker._replace(engine="pure") for worker in group)
            for group in (plan.workers, plan.newcomers)
        )
        plan = plan._replace(workers=workers, newcomers=new)
    return until_conclusive(lambda folder: Run(plan, folder, release).play())


def has_native_engine(release: str | None) -> bool:
    """Whether the current code, or this release, is compiled. One from git is not."""
    return not release or any(old_release.source(release).rglob("*.so"))


def until_conclusive(run: Callable[[Path], Outcome]) -> Outcome:
    """Call ``run`` with an empty folder. Only an inconclusive run is repeated, never one with a violation."""
    for _ in range(ATTEMPTS):
        with tempfile.TemporaryDirectory(prefix="failovers-") as folder:
            outcome = run(Path(folder))
        if outcome.verdict != INCONCLUSIVE:
            break
        print(f"seed {outcome.plan.seed} was inconclusive: {'; '.join(outcome.gaps)}", flush=True)
    return outcome


class Run:
    def __init__(self, plan: Plan, folder: Path, release: str | None) -> None:
        self._plan, self._folder, self._release = plan, folder, release
        self._outcome = Outcome(plan)
        self._origin = time.monotonic()
        self._log = folder / "log"
        self._callers: list[Caller] = []
        self._newcomers: list[Caller] = []
        self._disconnects: list[float] = []
        self._unannounced_hangs: list[tuple[float, float]] = []
        self._hangs: list[Hang] = []
        self._crowd: Crowd | None = None

    def play(self) -> Outcome:
        self._log.touch()
        self._monitor = StallMonitor()
        try:
            with ExitStack() as stack:
                self._start(stack)
                self._disturb()
        except (TimingFailure, TimeoutError, redis.RedisError) as error:  # the servers', not the workers'
            self._outcome.gaps.append(str(error))
        finally:
            self._monitor.stop()
        for caller in self._callers:
            self._judge(caller)
        self._outcome.log = self._log.read_text(errors="replace")
        return self._outcome

    def _start(self, stack: ExitStack) -> None:
        plan = self._plan
        certificate = Certificate(self._folder) if plan.tls else None
        kind = Cluster if plan.deployment == "cluster" else SentinelGroup
        self._deployment = kind(plan, certificate, stack)
        self._observer = stack.enter_context(Observer(self._deployment))
        settings = {**self._deployment.settings, "origin": self._origin}
        if plan.newcomers:  # they make no request until their first lock, and have no parent that did
            late = plan._replace(workers=plan.newcomers, forked=False, shared=False)
            workers = running_workers(late, settings, self._observer, self._log, self._release)
            self._newcomers = stack.enter_context(workers)
        if plan.disagreement:  # a worker is running only once a sentinel has reached its primary
            self._deployment.wait_until_ready()
        workers = running_workers(plan, settings, self._observer, self._log, self._release)
        self._callers = stack.enter_context(workers)
        self._deployment.wait_until_ready()
        eventually(
            lambda: all(caller.is_ready or caller.crash for caller in self._callers),
            STEP_TIMEOUT,
            "each caller has had a lock",
        )
        if plan.has_crowd:
            self._crowd = stack.enter_context(Crowd(self._observer))

    def _disturb(self) -> None:
        plan = self._plan
        if plan.disagreement in ("parallel", "placeholder"):
            self._disagree()
        self._deployment.begin_trouble()
        for index, kind in enumerate(plan.failovers):
            time.sleep(plan.gap if index else plan.lead)
            self._fail_over(kind)
        if plan.newcomers and not plan.disagreement:
            self._start_newcomers()
        if self._deployment.is_obscured:
            time.sleep(1 + plan.lead)
        self._deployment.end_trouble()
        self._note(f"the last step for the trouble '{plan.trouble}'")

        if plan.disconnects:
            time.sleep(1 + plan.lead)
            self._disconnect()
        eventually(self._has_seen_enough, STEP_TIMEOUT, "each caller makes calls under the last agreement")
        if plan.disagreement == "stuck":
            self._disagree()

    def _disconnect(self) -> None:
        primary = self._agreement().primary
        self._disconnects.append(time.monotonic())
        ask(primary, "CLIENT", "KILL", "TYPE", "normal")
        self._disconnects.append(time.monotonic())
        self._note("the primary has closed its connections")

    def _disagree(self) -> None:
        """Mislead sentinels. Running workers must stay on the primary, and new ones must choose alike."""
        group, primary = self._deployment, self._agreement().primary
        group.begin_disagreement(crashed=next(iter(group.down), None))
        self._observer.set_disputed(True)
        self._note(f"the disagreement '{self._plan.disagreement}'")
        self._start_newcomers()
        if self._plan.disconnects:  # so that running workers look the primary up
            self._disconnect()
        eventually(self._has_seen_enough, STEP_TIMEOUT, "each caller makes calls during the disagreement")
        if self._plan.disagreement != "stuck":
            self._observer.set_disputed(False)
            group.end_disagreement(primary)
            group.wait_until_ready()

    def _start_newcomers(self) -> None:
        before = self._agreement().primary
        outcomes = newcomers.first_locks(self._deployment, self._newcomers)
        self._note(f"new workers have locked on {outcomes}")
        if self._agreement().primary is not before:
            self._outcome.gaps.append("an unplanned failover came while new workers started")
        elif newcomers.is_inconclusive(outcomes):
            self._outcome.gaps.append("a new worker has heard no sentinel")
        elif violation := newcomers.violation(outcomes):
            self._outcome.violations.append(violation)

    def _fail_over(self, kind: str) -> None:
        deployment = self._deployment
        if isinstance(deployment, Cluster):
            deployment.wait_until_ready()
        else:
            deployment.wait_until_replaceable(self._agreement().primary)
        if self._crowd:
            self._crowd.wait_for_peak()
        old, began = self._agreement().primary, time.monotonic()
        self._observer.depose(old, kind)
        self._note(f"failover '{kind}' of {old.tls_port or old.port}")
        if kind in ("crash", "restart", "hang"):
            deployment.down.add(old)
            old.pause() if kind == "hang" else old.kill()
        else:
            deployment.request_failover(old, kind)

        agreement = self._agreement()
        new = agreement.primary
        self._note(f"agreement on {new.tls_port or new.port}")
        if kind in ("restart", "hang"):
            time.sleep(self._plan.absence)
            if kind == "hang":
                self._hangs.append(Hang(agreement.failovers, resumed=time.monotonic()))
                old.resume()
            else:
                deployment.restart(old)
            deployment.down.remove(old)
            self._note("the old primary is back")
        if kind == "hang" and isinstance(deployment, Cluster):
            self._unannounced_hangs.append((began, time.monotonic()))

    def _agreement(self) -> Agreement:
        return eventually(lambda: self._observer.current, STEP_TIMEOUT, "an agreement on a new primary")

    def _has_seen_enough(self) -> bool:
        """Whether each caller has made some calls under the guarantee. Stalls are known only afterwards."""
        agreement = self._observer.current
        if not agreement or not agreement.is_binding:
            return False
        if any(agreement.until < hang.resumed + AFTERMATH for hang in self._hangs):
            return False
        since = max([agreement.since + agreement.grace, *self._disconnects])
        return agreement.until > agreement.since + agreement.grace + LEASE + 0.6 and all(
            caller.crash
            or sum(since < call.began and call.ended < agreement.until for call in caller.calls) > 2
            for caller in self._callers
        )

    def _judge(self, caller: Caller) -> None:
        outcome = self._outcome
        is_bare = verdicts.has_bare_client(caller.worker, self._plan.deployment)
        judged = [
            call
            for call in caller.calls
            if verdicts.is_judged(call, self._stalled, self._disconnects, is_bare)
        ]
        if caller.worker.role == "idle":  # in a cluster, only a timeout reveals a hung primary
            hangs = self._unannounced_hangs
            judged = [call for call in judged if not any(start <= call.began <= end for start, end in hangs)]
        outcome.judged += len(judged)
        if caller.crash:
            outcome.violations.append(f"{caller} has stopped: {caller.crash}")
        elif not any(call.agreement.failovers == len(self._plan.failovers) for call in judged):
            last = caller.calls[-1].error if caller.calls else None
            outcome.gaps.append(f"no call of {caller} was judged" + f" ({last})" * bool(last))
        self._collect_violations(caller, judged)

    def _collect_violations(self, caller: Caller, judged: list[Call]) -> None:
        outcome = self._outcome
        timeout = reply_timeout(caller.worker, self._plan)
        limits = Limits(caller.worker, timeout, self._hangs, self._disconnects, self._stalled)
        broken = []
        for call in judged:
            found = verdicts.violation(call)
            if found and limits.excuses(call):
                outcome.excused.append(f"{caller}, at {call.began - self._origin:.2f} s: {found.message}")
            elif found:
                broken.append((call, found))

        for kind in sorted({found.kind for _, found in broken}, reverse=True):
            (first, found), *others = (each for each in broken if each[1].kind == kind)
            outcome.violations.append(
                f"{kind}: {caller}, at {first.began - self._origin:.2f} s, "
                f"{verdicts.age(first, self._stalled):.1f} s after the agreement, "
                f"{len(others) + 1} in all: {found.message}"
            )

    def _stalled(self, start: float, end: float) -> float:
        running = self._monitor.elapsed_without_stalls(ThreadTimestamp(start, 0), ThreadTimestamp(end, 0))
        return end - start - running

    def _note(self, step: str) -> None:
        with self._log.open("a") as log:
            print(f"{time.monotonic() - self._origin:6.2f} ---- {step}", file=log)
