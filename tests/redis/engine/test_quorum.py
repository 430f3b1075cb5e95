"""The rules for votes, validity, renewals and errors give the same results in Python and in C."""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from redbolt._redis.protocol import quorum as quorum_rules
from redbolt._redis.protocol import server_errors
from redbolt._redis.protocol.quorum import GRANTED, REFUSED, UNDECIDED, WAITING, drift_ns
from redbolt._redis.protocol.server_errors import ERROR_TABLE, ErrorCategory
from tests.redis.engine.test_error_classification import ERROR_MEANINGS

core: Any = importlib.import_module("redbolt._core")
IMPLEMENTATIONS = {"python": quorum_rules, "core": core}


def vote_tallies():
    """Yield every tally for up to 7 nodes as (nodes, quorum, yes, no, unanswered); the rest are faults."""
    for nodes in range(1, 8):
        for quorum in range(1, nodes + 1):
            for yes, no, still_open in itertools.product(range(nodes + 1), repeat=3):
                if yes + no + still_open <= nodes:
                    yield nodes, quorum, yes, no, still_open


def possible_verdicts(nodes: int, quorum: int, yes: int, no: int, still_open: int) -> set[int]:
    """Return the verdicts that are possible once the ``still_open`` remaining nodes have replied."""
    found = set()
    for more_yes in range(still_open + 1):
        for more_no in range(still_open - more_yes + 1):
            if yes + more_yes >= quorum:
                found.add(GRANTED)
            elif no + more_no > nodes - quorum:
                found.add(REFUSED)
            else:
                found.add(UNDECIDED)
    return found


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS.values(), ids=IMPLEMENTATIONS)
def test_verdict_is_reached_exactly_when_no_remaining_vote_can_change_it(implementation: Any) -> None:
    checked = 0
    for nodes, quorum, yes, no, still_open in vote_tallies():
        found = implementation.verdict(yes, no, still_open, nodes, quorum)
        possible = possible_verdicts(nodes, quorum, yes, no, still_open)
        description = f"{yes} yes, {no} no, {still_open} open of {nodes}, quorum {quorum}"
        if yes >= quorum:
            assert found == GRANTED, description
        elif len(possible) == 1:
            assert found == possible.pop(), description
        else:
            assert found == WAITING, description
        checked += 1
    assert checked == 1848


def test_core_and_python_compute_the_same_verdict() -> None:
    for nodes, quorum, yes, no, still_open in vote_tallies():
        arguments = (yes, no, still_open, nodes, quorum)
        assert core.verdict(*arguments) == quorum_rules.verdict(*arguments), arguments


HUGE_CLOCK_NS = 9_000_000_000_000_000_000  # a clock that has run for 285 years


def test_core_and_python_compute_the_same_validity() -> None:
    starts = (0, 1, 10**9, 10**15, 10**18, HUGE_CLOCK_NS)
    for started, lease, factor in itertools.product(
        starts, (1, 3, 50, 1000, 30_000, 86_400_000), (0.0, 0.01, 0.5)
    ):
        drift = drift_ns(lease, factor)
        end = quorum_rules.validity_end_ns(started, lease, drift)
        assert core.validity_end_ns(started, lease, drift) == end
        assert end == started + lease * 1_000_000 - int(lease * factor * 1_000_000) - 2_000_000


def test_drift_is_one_percent_of_the_lease_plus_two_milliseconds() -> None:
    assert drift_ns(10_000, 0.01) == 102_000_000
    assert drift_ns(1, 0.0) == 2_000_000


def error_texts() -> Iterator[bytes]:
    """Known error texts, truncated at every length: unchanged, with changed letter case, and after
    a prefix.
    """
    for text in (
        *ERROR_MEANINGS,
        *(words for _, words, _ in ERROR_TABLE),
        b"WRONGPASS x",
        b"DENIED x",
        b"\0\xffWRONGTYPE\0",
    ):
        for end in range(len(text) + 1):
            yield from (text[:end], text[:end].upper(), text[:end].swapcase(), b"- " + text[:end])


@pytest.mark.slow
def test_core_and_python_classify_errors_identically() -> None:
    seen = set()
    for text in error_texts():
        meaning = server_errors.classify_error(text)
        seen.add(meaning)
        assert core.classify_error(text) == meaning, text
        assert core.lacks_hello(text) == server_errors.lacks_hello(text), text
        assert core.is_server_state_error(text) == server_errors.is_server_state_error(text), text
        assert core.should_retry_delete(text) == server_errors.should_retry_delete(text), text
    assert seen == set(ErrorCategory)


def test_core_and_python_agree_on_transient_errors_and_variant_fallback() -> None:
    for meaning in ErrorCategory:
        assert core.is_transient(meaning) == server_errors.is_transient(meaning), meaning
        for answered in (False, True):
            wanted = server_errors.should_try_next_variant(meaning, answered)
            assert core.should_try_next_variant(meaning, answered) == wanted, (meaning, answered)
            wanted = server_errors.may_refuse_script(meaning, answered)
            assert core.may_refuse_script(meaning, answered) == wanted, (meaning, answered)


def test_core_and_python_schedule_renewals_identically() -> None:
    times = (0, 1, 999_999, 10**6, 10**9 + 1, 10**15, 10**18, HUGE_CLOCK_NS)
    leases = (1, 3, 50, 1000, 1001, 30_000, 86_400_000)
    for time, lease in itertools.product(times, leases):
        assert core.renewal_due_ns(time, lease) == quorum_rules.renewal_due_ns(time, lease), (time, lease)
        for limit in (1, 10**6, 50_000_000, 10**12):
            arguments = (time, lease, limit)
            assert core.renewal_deadline_ns(*arguments) == quorum_rules.renewal_deadline_ns(*arguments), (
                arguments
            )
        for left, factor in itertools.product((-(10**10), -1, 0, 1, 999_999, 10**6, 10**10), (0.0, 0.01)):
            ttl_arguments = (time, lease, drift_ns(lease, factor), time + left)
            assert core.renewal_ttl_ms(*ttl_arguments) == quorum_rules.renewal_ttl_ms(*ttl_arguments), (
                ttl_arguments
            )
    for failures, lease in itertools.product((*range(15), 100, 2**31 - 1), leases):
        backoff_arguments = (failures, lease)
        assert core.renewal_backoff_ns(*backoff_arguments) == quorum_rules.renewal_backoff_ns(
            *backoff_arguments
        ), backoff_arguments


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS.values(), ids=IMPLEMENTATIONS)
def test_renewal_times_ttls_and_backoffs_have_the_expected_values(implementation: Any) -> None:
    lease, drift = 30_000, drift_ns(30_000, 0.01)
    assert implementation.renewal_due_ns(30_000_000_000, lease) == 10_000_000_000
    assert implementation.renewal_ttl_ms(0, lease, drift, 1 << 62) == lease
    assert implementation.renewal_ttl_ms(0, lease, drift, 10_000_000_000) == 10_302
    assert implementation.renewal_ttl_ms(0, lease, drift, -drift) == 0
    assert implementation.renewal_ttl_ms(0, lease, drift, -drift - 1) < 0
    assert implementation.renewal_deadline_ns(29_698_000_000, lease, 50_000_000) == 29_648_000_000
    assert implementation.renewal_deadline_ns(1_000_000_000, 800, 200_000_000) == 900_000_000
    backoffs_ms = [implementation.renewal_backoff_ns(failures, lease) // 1_000_000 for failures in range(9)]
    assert backoffs_ms == [10, 20, 40, 80, 160, 320, 640, 1000, 1000]
    assert implementation.renewal_backoff_ns(9, 200) == 20_000_000
