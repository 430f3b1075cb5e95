"""The gate's sample of the table. It has enough slack for a busy machine."""

import pytest

from tests.recovery.cases import SAMPLE
from tests.recovery.rules import judge
from tests.support.clients import SLACK

SLACK_SECONDS = 3 * SLACK
AT_ONCE = 4

pytestmark = [pytest.mark.gate, pytest.mark.every_case, pytest.mark.optional, pytest.mark.slow]


@pytest.mark.parametrize("case", SAMPLE, ids=str)
def test_seconds_after_a_fault_all_is_back_to_normal(case, trial_of):
    judge(trial_of(case))
