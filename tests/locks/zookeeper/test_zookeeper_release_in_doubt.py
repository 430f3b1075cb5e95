"""If the reply to a release is lost, the parent znode shows whether somebody else has acquired since."""

import pytest
from kazoo.protocol.serialization import Delete

import redbolt.zookeeper
from redbolt import ReleaseUnconfirmed
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.zookeeper.session import Session
from tests.support.lock_uses import enter_and_exit

pytestmark = pytest.mark.peers


@pytest.fixture
def new_lock(zookeepers):
    yield lambda: redbolt.zookeeper.Lock(zookeepers.url, "in doubt")
    redbolt.zookeeper.close()


def lose_next_reply(monkeypatch, meanwhile):
    ask = Session.execute

    def send_and_lose_reply(session, request, until_ns):
        reply = ask(session, request, until_ns)
        if not isinstance(request, Delete):
            return reply
        monkeypatch.setattr(Session, "execute", ask)
        meanwhile()
        raise Unavailable("no reply in time")

    monkeypatch.setattr(Session, "execute", send_and_lose_reply)


def test_release_with_a_lost_reply_succeeds_if_nobody_acquired_since(new_lock, monkeypatch):
    enter_and_exit(new_lock())
    with new_lock() as lock:
        lose_next_reply(monkeypatch, lambda: None)
    assert not lock.locked()


def test_release_with_a_lost_reply_is_unconfirmed_if_somebody_acquired_since(new_lock, monkeypatch):
    with pytest.raises(ReleaseUnconfirmed, match="may have been lost"), new_lock():
        lose_next_reply(monkeypatch, lambda: enter_and_exit(new_lock()))
