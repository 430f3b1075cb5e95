"""The renewal thread removes a lease that its holder has given up."""

import pytest

import redbolt
from redbolt._sql.row import RowGrant
from redbolt.sql import Lock
from tests.sql.helpers import TIMEOUT


@pytest.mark.gate(whole=True)
def test_lost_lease_is_removed_only_once(database, clock, monkeypatch):
    """On MySQL a second removal would lock the row, and so refuse a non-blocking acquire of the free lock."""
    removed_tokens = []
    remove = RowGrant.remove

    def remove_and_record(lease, *arguments):
        removed_tokens.append(lease.token)
        return remove(lease, *arguments)

    monkeypatch.setattr(RowGrant, "remove", remove_and_record)
    lock = Lock(database.url, "job", timeout=600, blocking_timeout=TIMEOUT)
    assert lock.acquire()
    lost_lease = lock._own_claim().grant
    clock(601)  # the database's clock does not move, so the next acquire has to wait for the removal
    assert lock.acquire()
    lock.release()
    redbolt.close()  # waits for the renewal thread

    assert removed_tokens.count(lost_lease.token) == 1
