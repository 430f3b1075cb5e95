"""Time passes between a grant and the caller's next step."""

from redbolt._sql.row import Row
from redbolt.sql import Lock


def test_a_grant_that_has_expired_is_given_up_and_acquired_again(database, monkeypatch):
    acquire, expired = Row.acquire, []

    def late(row, label, deadline_ns, waiter):
        acquire(row, label, deadline_ns, waiter)
        if not expired:
            waiter.granted.until_ns = 0
            expired.append(waiter.granted)

    monkeypatch.setattr(Row, "acquire", late)
    with Lock(database.url, "job", blocking_timeout=30) as lock:
        assert lock.held
        assert lock.fence > expired[0].fence
