"""The renewal thread removes a lease that its holder has given up, and does so once.

On MySQL a second removal would lock the row, and so refuse a non-blocking acquire of the free lock.
"""

import pytest

import redbolt
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.row import RowGrant
from redbolt.sql import Lock
from tests.locks.sql.helpers import TIMEOUT
from tests.support.clients import eventually

pytestmark = pytest.mark.gate(whole=True)


@pytest.fixture
def removed_tokens(monkeypatch):
    tokens = []
    remove = RowGrant.remove

    def remove_and_record(lease, *arguments):
        tokens.append(lease.token)
        return remove(lease, *arguments)

    monkeypatch.setattr(RowGrant, "remove", remove_and_record)
    return tokens


def test_expired_lease_is_removed_once(database, clock, removed_tokens):
    lock = Lock(database.url, "job", timeout=600, blocking_timeout=TIMEOUT)
    assert lock.acquire()
    lost_lease = lock._own_claim().grant
    clock(601)  # the database's clock does not move, so the next acquire has to wait for the removal
    assert lock.acquire()
    lock.release()
    redbolt.close()  # waits for the renewal thread

    assert removed_tokens.count(lost_lease.token) == 1


def test_lease_that_max_hold_has_ended_is_not_removed_again_by_the_next_acquire(database, removed_tokens):
    lock = Lock(database.url, "job", timeout=600, max_hold=0.05, blocking_timeout=TIMEOUT)
    assert lock.acquire()
    eventually(lambda: removed_tokens, what="the lease is removed")
    redbolt.close()
    assert lock.acquire()
    eventually(lambda: len(set(removed_tokens)) == 2, what="the second lease is removed")
    redbolt.close()

    assert removed_tokens.count(removed_tokens[0]) == 1


def test_failed_removal_is_still_retried_after_the_next_acquire(database, monkeypatch):
    attempts = []

    def fail(lease, *arguments):
        attempts.append(lease)
        raise Unavailable("no reply in time")

    lock = Lock(database.url, "job", timeout=600, max_hold=0.05)
    with monkeypatch.context() as outage:
        outage.setattr(RowGrant, "remove", fail)
        assert lock.acquire()
        eventually(lambda: attempts, what="the renewal thread tries to remove the lease")
        assert not lock.acquire(blocking=False)

    eventually(lambda: not lock.locked(), what="the lease is removed")
