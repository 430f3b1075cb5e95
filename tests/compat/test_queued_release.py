"""A release that is queued behind a heartbeat's extension, after an acquire that needed a retry."""

import pytest
from redis.backoff import ConstantBackoff
from redis.exceptions import LockNotOwnedError

from tests.support.clients import eventually, raw
from tests.support.crowds import TIMEOUT, keeps_waiting

# The tasks of an event loop share a connection, so each reads its own reply.
pytestmark = pytest.mark.parametrize("api", ["threads"])


class UntilUndone(ConstantBackoff):
    """Delays the retry until the engine has deleted the key of the first attempt."""

    def __init__(self, server):
        super().__init__(0)
        self._server = server

    def __deepcopy__(self, memo):
        return self

    def compute(self, failures):
        eventually(lambda: not raw(self._server, "EXISTS", "name"), what="the attempt is undone")
        return 0


@pytest.fixture
def lock(harness, callers, valkey, proxy):
    """A held lock, whose token the engine has deleted once before."""
    lock = callers.lock(callers.connect(proxy, retry=harness.retry(UntilUndone(valkey), 1)))
    assert callers.do(lock.acquire)
    callers.do(lock.reacquire)  # loads the script
    callers.do(lock.release)

    proxy.drop_reply("SET", "reset")
    assert callers.do(lock.acquire)
    assert proxy.replies_lost == 1
    return lock


def release_behind_an_extension(lock, callers, proxy):
    """Return the release's error, or None."""
    proxy.hold("down")
    replies = proxy.replies
    callers.start(lock.reacquire)
    eventually(lambda: proxy.replies > replies, what="the extension has reached the server")
    releasing = callers.start(lock.release)
    assert keeps_waiting(releasing)
    proxy.clear_faults()
    return releasing.exception(TIMEOUT)


def test_undo_of_the_first_attempt_does_not_hide_a_lost_lock(lock, callers, valkey, proxy):
    raw(valkey, "SET", "name", "another holder")

    assert isinstance(release_behind_an_extension(lock, callers, proxy), LockNotOwnedError)
    assert raw(valkey, "GET", "name") == b"another holder"


def test_lock_that_is_still_held_is_released(lock, callers, valkey, proxy):
    assert release_behind_an_extension(lock, callers, proxy) is None
    assert not raw(valkey, "EXISTS", "name")
