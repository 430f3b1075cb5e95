"""A program closes all descriptors without a fork, and its own files reuse the descriptor numbers."""

from __future__ import annotations

import json

import pytest

from redbolt.local import LocalNode
from tests.support.clients import SLACK, eventually, raw
from tests.support.programs import finish, program
from tests.support.timing_checks import timing_check


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("at_once", [2, 20])
def test_a_lock_stays_held_after_the_program_closes_all_descriptors(
    engine_kind: str, valkey: LocalNode, at_once: int
) -> None:
    with program(
        "daemons", "closed_descriptors", url=valkey.url, engine_kind=engine_kind, at_once=at_once
    ) as process:
        result = json.loads(finish(process))
    assert result["intact"]
    assert result["read"] == ["mine"]
    with timing_check():
        assert result["held"]
        assert result["used"] < 0.5 * SLACK, "the watchdog keeps a core busy"
    eventually(lambda: raw(valkey, "DBSIZE") == 0)
