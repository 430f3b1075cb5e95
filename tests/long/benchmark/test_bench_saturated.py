"""The figures of the tables of threaded workers."""

import pytest

from bench.workers.saturated import measured
from bench.workers.shop import Hold


def test_a_perfect_queue_has_a_tail_of_one():
    holds = [Hold(second - 3, second, second + 1) for second in range(100)]
    assert measured(holds, 4, 10, 90) == (1, 3000, 1)


def test_overlapping_holds_fail_the_row():
    with pytest.raises(RuntimeError, match="two buyers"):
        measured([Hold(0, 0, 2), Hold(0, 1, 3)], 2, 0, 3)
