"""After each fault, a process uses no more system resources than before."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest

from redbolt.local import LocalNodes
from tests.support.faults import FAULTS, FaultyNodes
from tests.support.programs import expect, finish, program, send_line

MAX_ROUNDS = 16
TOLERATED_GROWTH = {"objects": 5_000, "heap": 15_000}
"""Bytes that each round may add: error texts stay in memory, and Python keeps some freed memory.

The sanitizer finds smaller leaks of the core; see `make sanitize`.
"""


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_repeated_node_faults_leak_no_memory(engine_kind: str, fault: str, valkeys: LocalNodes) -> None:
    """The process uses locks from threads and tasks while three of five nodes fail, and afterwards."""
    measured, growing = [], TOLERATED_GROWTH
    with (
        FaultyNodes(valkeys, 5, 3, fault, engine_kind) as setup,
        program("footprint", "rounds", urls=setup.urls, engine_kind=engine_kind) as process,
    ):
        assert process.stdout is not None
        # Repeat until the growth stops: caches fill only in the first rounds, but a leak grows in every
        # round.
        while growing and len(measured) < MAX_ROUNDS:
            setup.start_fault()
            send_line(process)
            expect(process, "used")
            setup.clear_faults()
            send_line(process)
            if not (line := process.stdout.readline()):
                break
            measured.append(json.loads(line))
            growing = {
                metric: tolerance
                for metric, tolerance in TOLERATED_GROWTH.items()
                if all(
                    later[metric] - before[metric] >= tolerance for before, later in pairwise(measured[1:])
                )
            }
        finish(process)
    assert not growing, measured
