"""Which replies extend the validity of a session."""

import pytest

from redbolt._locks.zookeeper.validity import Validity

SECOND = 10**9


@pytest.mark.parametrize(
    ("requests", "asked", "until"),
    [
        pytest.param(range(1, 10), 10, 15.9, id="recent requests may not have reached the leader"),
        pytest.param([9], 10, 9.9, id="one write after a pause proves nothing"),
        pytest.param([n / 100 for n in range(900)], 10, 16.3, id="many requests"),
        pytest.param(range(1, 10), 1, 9.99, id="no longer than was asked for"),
    ],
)
def test_committed_write_extends_validity_only_from_confirmed_requests(requests, asked, until):
    validity = Validity(0, 10 * SECOND, asked * SECOND)
    for sent in requests:
        validity.record_reply(round(sent * SECOND), round(sent * SECOND) + 1000)
    assert validity.record_commit(9 * SECOND) / SECOND == pytest.approx(until, abs=0.01)
