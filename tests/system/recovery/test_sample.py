"""The sample of the recovery matrix that the CI checks run, with enough slack for a busy machine."""

import pytest

from tests.support.clients import SLACK
from tests.system.recovery.cases import SAMPLE
from tests.system.recovery.rules import check_rules

SLACK_SECONDS = 3 * SLACK
PARALLEL_CASES = 4

pytestmark = [pytest.mark.gate, pytest.mark.every_case, pytest.mark.optional, pytest.mark.slow]


@pytest.mark.parametrize("case", SAMPLE, ids=str)
def test_sampled_case_recovers_within_seconds_of_a_fault(case, run_case):
    check_rules(run_case(case))
