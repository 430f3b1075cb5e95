"""Checks the recovery rules on constructed runs, without servers."""

from types import SimpleNamespace

import pytest

from tests.system.recovery.case_run import CaseRun
from tests.system.recovery.cases import Case
from tests.system.recovery.process import Use
from tests.system.recovery.rules import new_calls_succeed


@pytest.mark.parametrize(
    ("fault", "moment", "is_under_test", "deadline"),
    [
        ("cluster_failover_silent", "repeats_release", True, 14.5),
        ("cluster_failover_silent", "repeats_release", False, 13),
        ("cluster_failover_silent", "releases", True, 13),
        ("cluster_failover", "repeats_release", True, 13),
    ],
)
def test_only_a_release_that_is_retried_at_a_hung_primary_may_fail_for_longer(
    tmp_path, monkeypatch, fault, moment, is_under_test, deadline
):
    monkeypatch.setattr(CaseRun, "normal_from", 13)
    case = Case(fault, "cluster", "Lock", moment, "nonblocking", "idle", "pure", "threads")
    run = CaseRun(case, None, tmp_path, slack=0)
    use = Use(1, "order")
    use.leaving = 10
    run.subject = SimpleNamespace(uses=[use])
    run.released = use if is_under_test else None

    use.unconfirmed = deadline - 0.1
    assert not list(new_calls_succeed(run))
    use.unconfirmed = deadline + 0.1
    assert list(new_calls_succeed(run))
