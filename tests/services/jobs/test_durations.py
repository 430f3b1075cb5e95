"""Parsing of human-readable durations."""

from __future__ import annotations

from datetime import timedelta

import pytest

from redbolt._base.arguments import seconds


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        "24h": 86_400, "1h 30m": 5400, "1h30m": 5400, "90 min": 5400, "2 hours and 5 minutes": 7500,
        "15s": 15, "1 day": 86_400, "2 Days, 3 hrs": 183_600, "500ms": 0.5, "1.5h": 5400, "1w": 604_800,
        "3600": 3600,
        " 10 seconds ": 10, "PT15M": 900, "P1D": 86_400, "P1DT2H": 93_600,
        "PT0.5S": 0.5, "2 milliseconds": 0.002, "5 secs": 5,
    }.items(),
)  # fmt: skip
def test_common_duration_formats_are_parsed(text, expected):
    assert seconds(text, "every") == pytest.approx(expected)


def test_numbers_and_timedeltas_are_accepted_as_durations():
    assert seconds(90, "every") == 90
    assert seconds(timedelta(hours=1), "every") == 3600


@pytest.mark.parametrize(
    "text",
    ["", "h", "-5s", "5 parsecs", "1h -5m", "P", "PT", "every day", "1h1", "9" * 99 + "h", "x" * 10**6],
)
def test_invalid_duration_raises_value_error_with_a_short_message(text):
    with pytest.raises(ValueError, match="every must be") as caught:
        seconds(text, "every")
    assert len(str(caught.value)) < 200


def test_zero_duration_is_rejected_unless_allowed():
    assert seconds("0s", "at_least", zero=True) == 0
    with pytest.raises(ValueError, match="above 0"):
        seconds("0s", "every")
    with pytest.raises(TypeError, match="every must be a number of seconds or a timedelta, not list"):
        seconds([], "every")
