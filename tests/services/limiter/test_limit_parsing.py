"""Parsing of limits, and detection of a limit that was passed as the name."""

from datetime import timedelta

import pytest

from redbolt._services.limiter.limits import check_name, parse_limits

COUNTS = {
    10: [
        "10",
        "10 requests",
        "10r",
        "10x",
        "10msg",
        "10 keys",
        "10 Mails",
        "10 SMS",
        "10 tenants",
        "10 miles",
    ],
    1500: ["1500", "1,500", "1_500", "1 500", "1'500", "1\u202f500", "1.5k", "1.50K", "1.5 k calls"],
    10_000: ["10k", "10 K", "10k tokens", "10,000 tokens", "0.01M"],
    1_100_000: ["1.1M", "1.1 M tokens", "1,100,000", "11,00,000", "1100k", "1_100k"],
}
AMBIGUOUS_COUNTS = [
    "2 million", "2 Millionen", "2million", "3 dozen", "4 hundred", "5 thousands", "2 lakh", "5m", "5 m",
    "5G", "2bn", "2 mio", "5w", "10kk", "10k k", "2k million", "10kreq", "10 Mtokens", "10 MB", "10KiB",
    "1,5k", "1,500k", "1.500k", "1.000", "1.5", "1,5", "0,500", "10 20", "1e3", "5B", "2 million calls",
]  # fmt: skip


@pytest.mark.parametrize("count", COUNTS)
def test_count_with_separators_suffixes_or_units_is_parsed(count):
    for text in COUNTS[count]:
        assert parse_limits((f"{text}/day", f"{text} per 2 min")) == ((count, 86_400_000), (count, 120_000))


def test_ambiguous_count_is_refused_with_valid_examples():
    for text in AMBIGUOUS_COUNTS:
        with pytest.raises(ValueError, match=r"is not clear.*'1,500'.*'1\.5k'.*'2M'"):
            pytest.fail(f"{text!r} is read as {parse_limits((f'{text}/day',))}")


def test_period_of_a_month_is_refused_with_a_valid_example():
    with pytest.raises(ValueError, match=r"'1\.5M per 30 days'"):
        parse_limits(("1.5M per month",))

    assert parse_limits(("1.5M per 30 days",)) == ((1_500_000, 30 * 86_400_000),)


def test_float_count_is_refused_even_after_an_equal_int_was_parsed():
    assert parse_limits(((1, 1), (2, timedelta(minutes=1)))) == ((1, 1000), (2, 60_000))

    with pytest.raises(TypeError, match="count of a limit"):
        parse_limits(((1.0, 1), (2, timedelta(minutes=1))))


def test_limit_string_passed_as_the_name_raises_value_error():
    for name in ("10/s", " 5/10s", "10k/day", "10req/s", "500 Per Minute", "2 million calls/day", "9/month"):
        with pytest.raises(ValueError, match="the name comes first"):
            pytest.fail(f"{name!r} is accepted: {check_name(name)}")


def test_a_name_that_only_resembles_a_limit_is_accepted():
    names = [
        "api/v1",
        "api:10/s",
        "42:10/s",
        "10/s:ann",
        "2024/12",
        "42/orders",
        "3fa/d",
        "10.0.0.1/login",
        "",
    ]
    for name in (*names, "10.0.0.0/8", "/10/s", b"10/s"):
        assert check_name(name) is None

    assert check_name("10/s", ("10/s", "100/min")) is None
