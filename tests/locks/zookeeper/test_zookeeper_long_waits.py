"""The warning for an unlimited wait behind a holder in the same process."""

import pytest

from tests.support.clients import eventually

pytestmark = [pytest.mark.peers, pytest.mark.slow]


def test_a_wait_behind_a_local_holder_warns(callers, monkeypatch, caplog):
    # Set the warning's delay to zero, since advancing the clock would expire the session.
    monkeypatch.setattr("redbolt._base.long_waits.DEADLOCK_WARNING_NS", 0)
    monkeypatch.setattr("redbolt._locks.sessions.lock_algorithms.FIRST_CHECK_NS", 0)
    lock = callers.module.Lock(callers.url, "stuck")
    parent, child = callers.new(), callers.new()
    assert parent.do(lock.acquire)
    waiting = child.start(lock.acquire)

    eventually(lambda: "deadlocked" in caplog.text)
    parent.do(lock.release)
    assert waiting.result(10)
    child.do(lock.release)
