"""The whole recovery matrix, pairwise: `make recovery`."""

import pytest

from tests.support.clients import SLACK
from tests.system.recovery.rules import check_rules

SLACK_SECONDS = 0.5 * SLACK
PARALLEL_CASES = 12

# The timeout is long because a retry waits until all other cases have ended.
pytestmark = [pytest.mark.recovery, pytest.mark.timing, pytest.mark.optional, pytest.mark.timeout(1200)]


def test_pairwise_case_recovers_within_seconds_of_a_fault(case, run_case):
    check_rules(run_case(case))
