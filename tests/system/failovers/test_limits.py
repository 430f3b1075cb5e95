"""The boundaries of the limits that excuse a violation."""

import pytest

from tests.system.failovers.agreements import GRACE, Agreement
from tests.system.failovers.callers import Call
from tests.system.failovers.limits import Hang, Limits, reply_timeout
from tests.system.failovers.plans import Worker, draw

AGREEMENT = Agreement(None, failovers=1, is_obscured=False, grace=GRACE, since=10, until=40)


def lost_grant(began, ended, action="acquire", **facts):
    return Call(action, began, ended, AGREEMENT, "token", None, 0, is_on_primary=False, **facts)


def failure(began, ended, action="acquire", **facts):
    return Call(action, began, ended, AGREEMENT, None, "TimeoutError", 0, **facts)


def limits(api="threads", installed=True, timeout=6, resumed=15, failover=1, kill=(), stall=(0, 0)):
    """The limits under an agreement from second 10 on, after a primary has hung."""

    def stalled(start, end):
        return max(0, min(end, stall[1]) - max(start, stall[0]))

    return Limits(Worker("busy", "pure", api, installed), timeout, [Hang(failover, resumed)], kill, stalled)


@pytest.mark.parametrize(
    ("call", "run", "is_excused"),
    [
        (lost_grant(11.4, 15.1, "wait"), {}, True),
        (lost_grant(11.6, 15.1, "wait"), {}, False),
        (lost_grant(11.6, 15.1, "wait"), {"stall": (10, 10.2)}, True),
        (lost_grant(11.4, 14.9, "wait"), {}, False),
        (lost_grant(11.4, 15.9, "wait"), {}, True),
        (lost_grant(11.4, 16.1, "wait"), {}, False),
        (lost_grant(11.4, 17.5, "wait"), {"resumed": 17.4}, True),
        (lost_grant(11.4, 17.7, "wait"), {"resumed": 17.6}, False),
        (lost_grant(11.4, 15.1, "wait"), {"timeout": 1}, False),
        (lost_grant(11.4, 15.1, "wait"), {"failover": 2}, False),
        (failure(11.4, 15.1, "wait"), {}, False),
    ],
)
def test_hung_primary_may_grant_only_an_earlier_call_as_it_resumes_within_the_timeout(call, run, is_excused):
    assert limits(**run).excuses(call) == is_excused


@pytest.mark.parametrize(
    ("call", "run", "is_excused"),
    [
        (failure(12, 13.1), {}, True),
        (failure(12, 13.1), {"api": "threads"}, False),
        (failure(12, 12.9), {}, False),
        (failure(14.9, 16), {}, True),
        (failure(15.1, 16.2), {}, False),
        (failure(15.9, 17), {"resumed": 20}, True),
        (failure(16.1, 17.2), {"resumed": 20}, False),
        (failure(11.6, 12.7), {"timeout": 1}, False),
        (failure(12, 13.1), {"failover": 2}, False),
        (failure(12, 20, "wait"), {}, False),
        (failure(12, 13.1, has_client_strayed=True), {}, False),
        (lost_grant(12, 15.1), {}, False),
    ],
)
def test_only_a_tasks_attempt_may_time_out_behind_its_loops_request_to_the_hung_primary(
    call, run, is_excused
):
    assert limits(**{"api": "tasks", **run}).excuses(call) == is_excused


@pytest.mark.parametrize("outcome", [lost_grant, failure])
@pytest.mark.parametrize(
    ("has_strayed", "run", "is_excused"),
    [
        (True, {}, False),
        (True, {"kill": (19.1, 19.2)}, True),
        (True, {"kill": (18.8, 18.9)}, False),
        (True, {"kill": (20.2, 20.3)}, False),
        (False, {"kill": (19.1, 19.2)}, False),
        (True, {"kill": (19.1, 19.2), "installed": False}, False),
        (True, {"timeout": 1, "stall": (19, 19.3)}, True),
        (True, {"timeout": 1, "stall": (19, 19.2)}, False),
        (True, {"timeout": 1, "stall": (17, 18)}, False),
        (True, {"stall": (14, 19.3)}, True),
        (True, {"stall": (15, 20)}, False),
    ],
)
def test_client_may_reach_an_old_primary_only_after_a_fault_at_the_new_one(
    outcome, has_strayed, run, is_excused
):
    assert limits(**run).excuses(outcome(20, 20.1, has_client_strayed=has_strayed)) == is_excused


@pytest.mark.parametrize(
    ("began", "is_on_primary", "is_excused"), [(9, False, True), (9, True, False), (12, False, False)]
)
def test_release_may_fail_only_if_a_limit_excuses_that_the_primary_lacks_its_lock(
    began, is_on_primary, is_excused
):
    grant = lost_grant(began, 15.1)
    grant.is_on_primary = is_on_primary
    assert limits().excuses(failure(14.1, 15.2, "release", grant=grant)) == is_excused


@pytest.mark.parametrize(
    ("timeout", "installed", "seconds"),
    [("short", True, 1), ("long", True, 6), ("long", False, 6), ("none", True, 60), ("none", False, 1)],
)
def test_client_without_a_timeout_waits_long_only_after_install(timeout, installed, seconds):
    worker = Worker("busy", "pure", "threads", installed)
    assert reply_timeout(worker, draw(1)._replace(timeout=timeout)) == seconds
