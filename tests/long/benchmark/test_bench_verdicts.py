"""``make bench`` names a winner only if the difference is larger than the noise of the run."""

from statistics import median

import pytest

from bench.overview.screen import Row, Section, verdict

STEADY_PASSES = [100] * 5


def verdict_for(ours, *, more_is_better=False, **peers):
    row = Row("ours", "ours", median(ours), "", ours)
    rows = [Row(name, "peer", median(each), "", each) for name, each in peers.items()]
    return verdict(Section("title", [*rows, row], more_is_better), row)


@pytest.mark.parametrize(
    ("ours", "expected"),
    [
        ([50, 52, 48, 50, 51], "2.0 x first"),
        ([50, 0, 48, 50, 51], "2.0 x first"),
        ([110, 111, 109, 110, 112], "loses to first"),
        ([103] * 5, "about equal to first"),
        ([97] * 5, "about equal to first"),
        ([114, 80, 130, 90, 125], "about equal to first"),
        ([88, 120, 70, 110, 75], "about equal to first"),
        ([120, 80, 130, 90, 125], "noisy: 0.8 x first"),
        ([83, 120, 70, 110, 75], "noisy: 1.2 x first"),
        ([30, 200, 40, 150, 20], "noisy: 2.5 x first"),
    ],
)
def test_verdict_names_a_winner_only_beyond_the_noise_between_passes(ours, expected):
    assert verdict_for(ours, first=STEADY_PASSES) == expected


def test_noise_common_to_both_rows_does_not_hide_a_difference():
    assert verdict_for([100, 500, 100, 900, 100], first=[120, 600, 120, 1080, 120]) == "1.2 x first"


def test_verdict_reports_a_faster_peer_only_if_the_gap_exceeds_the_noise():
    assert verdict_for(STEADY_PASSES, first=[900] * 5, other=[80, 120, 70, 110, 75]) == "9.0 x first"
    assert verdict_for(STEADY_PASSES, first=[900] * 5, other=[80] * 5) == "loses to other"


def test_higher_value_wins_in_a_throughput_section():
    assert verdict_for([200] * 5, first=STEADY_PASSES, more_is_better=True) == "2.0 x first"
