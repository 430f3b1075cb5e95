"""The reply to a release is lost: the row tells whether another holder has followed."""

import pytest

from redbolt import ReleaseUnconfirmed
from redbolt._sessions.backend import Unavailable
from redbolt._sql.row import RowGrant
from redbolt.sql import Lock


def lose_next_reply(monkeypatch, meanwhile):
    remove = RowGrant.remove

    def unanswered(lease, *arguments):
        monkeypatch.setattr(RowGrant, "remove", remove)
        remove(lease, *arguments)
        meanwhile()
        raise Unavailable("no reply in time")

    monkeypatch.setattr(RowGrant, "remove", unanswered)


def test_it_counts_as_released_if_nobody_has_followed(database, monkeypatch):
    with Lock(database.url, "job") as lock:
        lose_next_reply(monkeypatch, lambda: None)
    assert not lock.locked()


def test_it_is_unconfirmed_if_another_holder_has_come_and_gone(database, monkeypatch):
    def visit():
        with Lock(database.url, "job"):
            pass

    with pytest.raises(ReleaseUnconfirmed, match="may have been lost"), Lock(database.url, "job"):
        lose_next_reply(monkeypatch, visit)
