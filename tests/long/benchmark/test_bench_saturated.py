"""The statistics that the benchmark computes for threads on a saturated lock."""

import pytest

from bench.workers.saturated import slice_figures
from bench.workers.shop import Hold


def test_perfect_fifo_queue_has_a_tail_latency_ratio_of_one():
    holds = [Hold(second - 3, second, second + 1) for second in range(100)]
    assert slice_figures([holds[buyer::4] for buyer in range(4)], 10, 90, 400) == (1, 3000, 1, 1, 5)


def test_fairness_share_is_the_ratio_of_slowest_to_fastest_thread():
    holds = [Hold(second, second, second + 1) for second in range(5)]
    assert slice_figures([holds[:1], holds[1:]], 0, 5, 0).share == 0.25


def test_overlapping_lock_holds_raise_an_error():
    with pytest.raises(RuntimeError, match="two buyers"):
        slice_figures([[Hold(0, 0, 2)], [Hold(0, 1, 3)]], 0, 3, 0)
