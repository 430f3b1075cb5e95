"""The settings that `LocalSentinels` gives to its sentinels."""

import pytest

from redbolt.local import LocalSentinels
from tests.support.clients import raw


@pytest.mark.heavy
def test_default_down_after_outlasts_the_second_in_which_sentinels_reach_a_new_primary():
    with LocalSentinels(1, 0) as group:
        settings = raw(group.sentinels[0], "SENTINEL MASTER", group.name)

    assert settings["down-after-milliseconds"] == 1500
