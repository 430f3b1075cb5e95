"""The seeds that the CI checks run, and the rules by which a run is judged."""

import subprocess
import sys
from itertools import product

import pytest

from tests.support.old_release import ROOT
from tests.system.failovers import newcomers, runs, verdicts
from tests.system.failovers.agreements import GRACE, Agreement
from tests.system.failovers.callers import Call
from tests.system.failovers.plans import DISAGREEMENTS, LONG_ABSENCE, TIMEOUTS, Worker, draw

SEEDS = 2, 10, 14, 16, 22


@pytest.mark.gate
@pytest.mark.optional
@pytest.mark.slow
def test_workers_follow_generated_failovers():
    # Beside other tests, the workers of more seeds would take too long to start.
    command = [sys.executable, "-m", "tests.system.failovers", "--at-once=2", *map(str, SEEDS)]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.endswith(f"{len(SEEDS)} passed\n")


def test_the_seeds_of_ci_cover_the_guarantee_and_its_limits():
    plans = list(map(draw, SEEDS))
    assert {plan.deployment for plan in plans} == {"sentinel", "cluster"}
    assert {plan.trouble for plan in plans if not plan.one_address} >= {"silent", "stale"}
    assert any(plan.one_address and plan.trouble == "silent" for plan in plans)
    assert any("rebuild" in plan.failovers for plan in plans)
    for feature in "tls", "forked", "gevent":
        assert any(getattr(plan, feature) for plan in plans), feature
    assert any(worker.installed for plan in plans for worker in plan.workers)
    assert {plan.disagreement for plan in plans if plan.newcomers} >= {"", "parallel"}


def test_the_seeds_of_ci_draw_each_timeout_a_crowd_a_shared_client_and_a_long_hang():
    plans = list(map(draw, SEEDS))
    assert {plan.timeout for plan in plans} == set(TIMEOUTS)
    hangs = [plan for plan in plans if "hang" in plan.failovers and plan.absence == LONG_ABSENCE]
    assert any(plan.timeout == "long" and plan.shared and plan.has_crowd for plan in hangs)


def test_the_nightly_seeds_draw_a_long_hang_with_each_timeout_for_a_crowd_and_for_a_shared_client():
    hangs = [plan for plan in map(draw, range(1, 201)) if plan.absence == LONG_ABSENCE]
    queueing = [plan for plan in hangs if plan.has_crowd and plan.permissions != "least" and not plan.gevent]
    assert {plan.timeout for plan in queueing} == set(TIMEOUTS)
    assert {plan.timeout for plan in hangs if plan.shared} == set(TIMEOUTS)


def test_the_nightly_seeds_draw_each_disagreement_for_each_engine_and_kind_of_caller():
    plans = list(map(draw, range(1, 201)))
    drawn = {(plan.disagreement, each.engine, each.api) for plan in plans for each in plan.newcomers}
    assert drawn == set(product(("", *DISAGREEMENTS), ("native", "pure"), ("threads", "tasks")))


@pytest.mark.parametrize(
    ("outcomes", "kind"),
    [
        ([1, 1, 1], None),
        ([1, 2, 1], "safety"),
        ([1, "refused", 2], "safety"),
        ([1, "refused"], "availability"),
    ],
)
def test_new_workers_must_all_lock_on_one_server(outcomes, kind):
    violation = newcomers.violation(outcomes)
    assert (violation and violation.partition(":")[0]) == kind


@pytest.mark.parametrize(
    ("others", "is_inconclusive"), [([1, 1], True), ([1, 2], False), (["refused"], False)]
)
def test_worker_that_hears_no_sentinel_hides_no_violation_of_the_others(others, is_inconclusive):
    assert newcomers.is_inconclusive(["no sentinel answers: Timeout connecting", *others]) == is_inconclusive
    assert not newcomers.is_inconclusive(others)


def verdict_on(
    began, stall=(0, 0), action="acquire", result="token", error=None, is_on_primary=True, kill=()
):
    """Judge a call of a tenth of a second, under an agreement from 10 to 20."""
    agreement = Agreement(None, failovers=1, is_obscured=False, grace=GRACE, since=10, until=20)
    call = Call(action, began, began + 0.1, agreement, result, error, 0, is_on_primary)

    def stalled(start, end):
        return max(0, min(end, stall[1]) - max(start, stall[0]))

    if not verdicts.is_judged(call, stalled, kill, is_bare=True):
        return "not judged"
    return getattr(verdicts.violation(call), "kind", "kept")


FAILED_WAIT = {"action": "wait", "result": None, "error": "ConnectionError: Connection closed by server."}


@pytest.mark.parametrize(
    ("call", "verdict"),
    [
        ({"began": 11.6}, "kept"),
        ({"began": 11.6, "is_on_primary": False}, "safety"),
        ({"began": 11.4, "is_on_primary": False}, "not judged"),
        ({"began": 20.0, "is_on_primary": False}, "not judged"),
        ({"began": 11.6, "is_on_primary": None}, "not judged"),
        ({"began": 11.6, "is_on_primary": False, "stall": (11, 11.5)}, "not judged"),
        ({"began": 15.0, "is_on_primary": False, "stall": (14, 15.1)}, "safety"),
        ({"began": 14.0, "is_on_primary": False, "action": "hold"}, "not judged"),
        ({"began": 15.0, "is_on_primary": False, "action": "hold"}, "safety"),
        ({"began": 15.0, "result": None}, "availability"),
        ({"began": 15.0, "result": None, "kill": (15.05, 15.06)}, "not judged"),
        ({"began": 15.0, "result": None, "kill": (14.95, 14.99)}, "availability"),
        ({"began": 15.0, "is_on_primary": False, "kill": (15.05, 15.06)}, "safety"),
        ({"began": 15.0, "is_on_primary": False, "action": "wait", "kill": (15.05, 15.06)}, "safety"),
        ({"began": 15.0, **FAILED_WAIT, "kill": (15.05, 15.06)}, "not judged"),
        ({"began": 15.0, **FAILED_WAIT}, "availability"),
        ({"began": 15.0, "result": None, "action": "release"}, "kept"),
        ({"began": 15.0, "result": None, "action": "release", "error": "LockLost"}, "availability"),
        ({"began": 15.0, "result": None, "error": "NodesUnavailable", "stall": (14.5, 15)}, "not judged"),
    ],
)
def test_only_the_grace_period_stalls_and_killed_connections_excuse_a_call(call, verdict):
    assert verdict_on(**call) == verdict


@pytest.mark.parametrize(
    ("error", "kill", "is_excused"),
    [
        ("ConnectionError: Connection closed by server.", (15.98, 15.99), True),
        ("ConnectionError: Connection closed by server.", (15.1, 15.11), False),
        ("ConnectionError: Connection closed by server.", (16.01, 16.02), False),
        ("NodesUnavailable: no answer", (15.98, 15.99), False),
        (None, (15.98, 15.99), False),
    ],
)
def test_kill_excuses_a_wait_only_if_the_clients_own_error_ends_it_at_once(error, kill, is_excused):
    wait = Call("wait", 15, 16, None, None, error, 0)
    assert verdicts.is_ended_by_kill(wait, *kill, is_bare=True) == is_excused
    assert not verdicts.is_ended_by_kill(wait, *kill, is_bare=False)


@pytest.mark.parametrize("deployment", ["sentinel", "cluster"])
@pytest.mark.parametrize("installed", [False, True])
def test_only_an_installed_sentinel_client_lacks_retries(installed, deployment):
    worker = Worker("waiter", "native", "threads", installed)
    assert verdicts.has_bare_client(worker, deployment) == (installed and deployment == "sentinel")


@pytest.mark.parametrize(
    ("facts", "verdict", "attempts"),
    [
        ({"judged": 9}, runs.PASSED, 1),
        ({"judged": 0}, runs.INCONCLUSIVE, runs.ATTEMPTS),
        ({"judged": 9, "gaps": ["no election"]}, runs.INCONCLUSIVE, runs.ATTEMPTS),
        ({"judged": 9, "gaps": ["no election"], "violations": ["safety"]}, runs.FAILED, 1),
    ],
)
def test_only_an_inconclusive_run_is_repeated_and_it_never_passes(facts, verdict, attempts, monkeypatch):
    plan, played = draw(1), []
    monkeypatch.setattr(runs.Run, "play", lambda run: played.append(run) or runs.Outcome(plan, **facts))
    assert (runs.play(plan).verdict, len(played)) == (verdict, attempts)
