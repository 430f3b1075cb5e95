"""The whole table, pairwise: `make recovery`."""

import pytest

from tests.recovery.rules import judge
from tests.support.clients import SLACK

SLACK_SECONDS = 0.5 * SLACK
AT_ONCE = 12

# A second attempt waits until all other cases have ended.
pytestmark = [pytest.mark.recovery, pytest.mark.timing, pytest.mark.optional, pytest.mark.timeout(1200)]


def test_recovery(case, trial_of):
    judge(trial_of(case))
