"""What the first waiter does next, and when it tries again."""

from __future__ import annotations

import random
from typing import Any

import pytest

from redbolt._base.clock import NEVER
from redbolt._waiting.schedule import SHORT_NS, Facts, Schedule, State, next_step
from redbolt.retry import Retry

NOW = 10**12
MS = 1_000_000
LISTENING = Facts(
    deadline_ns=NEVER,
    last_try_ns=NEVER,
    last_try_made=False,
    tries_used_up=False,
    trusts_holder_until_ns=0,
    counted_pause_ns=NEVER,
    retry_at_ns=NEVER,
    listens=True,
    check_at_ns=NEVER,
)


@pytest.mark.parametrize(
    ("changes", "state", "until_ns"),
    [
        ({}, State.LISTENS, NEVER - SHORT_NS // 2),
        ({"retry_at_ns": NOW}, State.TRIES, NOW),
        ({"retry_at_ns": 0}, State.TRIES, NOW),
        ({"retry_at_ns": NOW + 9 * MS}, State.LISTENS, NOW + 9 * MS - SHORT_NS // 2),
        ({"retry_at_ns": NOW + MS}, State.PAUSES, NOW + MS),
        ({"retry_at_ns": NOW + 9 * MS, "listens": False}, State.PAUSES, NOW + 9 * MS),
        ({"check_at_ns": NOW + 5 * MS}, State.LISTENS, NOW + 5 * MS),
        ({"check_at_ns": NOW}, State.CHECKS, NOW),
        ({"check_at_ns": NOW, "listens": False, "retry_at_ns": NOW + 5 * MS}, State.PAUSES, NOW + 5 * MS),
        ({"trusts_holder_until_ns": NOW + 20 * MS}, State.TRUSTS_HOLDER, NOW + 20 * MS),
        ({"trusts_holder_until_ns": NOW + 20 * MS, "retry_at_ns": 0}, State.TRUSTS_HOLDER, NOW + 20 * MS),
        (
            {"trusts_holder_until_ns": NOW + 20 * MS, "counted_pause_ns": NOW + MS},
            State.TRUSTS_HOLDER,
            NOW + MS,
        ),
        ({"trusts_holder_until_ns": NOW}, State.LISTENS, NEVER - SHORT_NS // 2),
        ({"last_try_ns": NOW, "deadline_ns": NOW + 2 * MS}, State.TRIES, NOW),
        (
            {"last_try_ns": NOW, "deadline_ns": NOW + 2 * MS, "trusts_holder_until_ns": NOW + 20 * MS},
            State.TRUSTS_HOLDER,
            NOW + 2 * MS,
        ),
        ({"last_try_made": True, "deadline_ns": NOW + 2 * MS}, State.LAST_TRY_MADE, NOW + 2 * MS),
        ({"deadline_ns": NOW, "trusts_holder_until_ns": NOW + 20 * MS}, State.OVER, NOW),
        ({"tries_used_up": True, "retry_at_ns": 0}, State.OVER, NOW),
    ],
)
def test_the_next_step(changes: dict[str, Any], state: State, until_ns: int) -> None:
    assert next_step(NOW, LISTENING._replace(**changes)) == (state, until_ns)


def test_a_step_ends_in_the_future_or_something_is_done_now() -> None:
    rng = random.Random(7)
    times = [0, NOW - 1, NOW, NOW + 1, NOW + MS, NOW + 30 * MS, NEVER]
    for _ in range(5000):
        facts = Facts(
            *[rng.random() < 0.3 if isinstance(value, bool) else rng.choice(times) for value in LISTENING]
        )
        state, until_ns = next_step(NOW, facts)
        acts = state in (State.OVER, State.TRIES, State.CHECKS)
        assert until_ns == NOW if acts else until_ns > NOW, facts


def test_pauses_after_faults_grow_up_to_the_one_that_was_asked_for() -> None:
    schedule = Schedule(Retry(delay=60, max_delay=60, backoff=None))
    longest = []
    for _ in range(12):
        pauses = []
        for _ in range(200):
            one = Schedule(Retry(delay=60, max_delay=60, backoff=None))
            one._faults = schedule._faults
            one.after_fault(NOW)
            pauses.append(one.retry_at_ns - NOW)
        longest.append(max(pauses) / 1e9)
        schedule.after_fault(NOW)
    assert longest[0] <= 0.01 < longest[2] < 0.04
    assert 0.9 < longest[-1] <= 1.0


def test_split_votes_are_a_race_at_first() -> None:
    schedule = Schedule(Retry())
    assert [schedule.after_split(NOW, MS, True) for _ in range(4)] == [False, False, True, True]
    schedule.after_refusal(NOW, True)
    assert not schedule.after_split(NOW, MS, True)
    assert not any(Schedule(Retry()).after_split(NOW, MS, False) for _ in range(4))
