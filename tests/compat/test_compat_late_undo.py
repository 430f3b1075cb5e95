"""A connection of a lock that replaces redis-py's falls silent during an attempt, and stays open.

The attempt is undone on a new connection, and once more when the silent one ends. That second undo must not
delete the key of a later attempt.
"""

import asyncio

import pytest
import redis
import redis.asyncio
from redis.backoff import ConstantBackoff

from redbolt.compat.redis_py import AsyncLock, Lock
from tests.support.clients import SLACK, eventually, raw

SOCKET_TIMEOUT = 1.0 * SLACK
RETRIES = 400  # more than it takes the engine to replace the connection
PAUSE = 0.05


class InThread:
    def __init__(self, url, engine):
        retry = redis.retry.Retry(ConstantBackoff(PAUSE), RETRIES)
        self.client = redis.Redis.from_url(url, retry=retry, socket_timeout=SOCKET_TIMEOUT)
        self.lock = Lock(self.client, "name", engine=engine)

    def call(self, method, *arguments, **options):
        return getattr(self.lock, method)(*arguments, **options)

    def close(self):
        self.client.close()


class InTask:
    def __init__(self, url, engine):
        retry = redis.asyncio.retry.Retry(ConstantBackoff(PAUSE), RETRIES)
        self.client = redis.asyncio.Redis.from_url(url, retry=retry, socket_timeout=SOCKET_TIMEOUT)
        self.lock = AsyncLock(self.client, "name", engine=engine)
        self.runner = asyncio.Runner()

    def call(self, method, *arguments, **options):
        return self.runner.run(getattr(self.lock, method)(*arguments, **options))

    def close(self):
        self.runner.run(self.client.aclose())
        self.runner.close()


@pytest.fixture(params=[InThread, InTask])
def user(request, proxy, engine_kind):
    """A user of the lock, whose connection will fall silent after the next `SET`."""
    user = request.param(proxy.url, engine_kind)
    assert user.call("acquire")
    user.call("release")
    proxy.drop_reply("SET", "silence")
    yield user
    user.close()


def end_the_silent_connection(proxy, user, token):
    """Return when the last undo of the token has been executed."""
    engine = user.lock._lock_engine
    proxy.clear_faults()

    def is_undone():
        user.call("locked")  # only a running event loop reads its connection, and sees that it has ended
        return not engine.pending(token)

    eventually(is_undone)


@pytest.mark.slow
@pytest.mark.parametrize("blocking", [True, False])
def test_a_retry_takes_the_lock_with_a_new_token(valkey, proxy, user, blocking, monkeypatch):
    tokens = []
    do_acquire = user.lock.do_acquire

    def record(token):
        tokens.append(token)
        return do_acquire(token)

    monkeypatch.setattr(user.lock, "do_acquire", record)
    assert user.call("acquire", blocking=blocking)

    end_the_silent_connection(proxy, user, tokens[0])
    assert raw(valkey, "GET", "name") == user.lock.local.token == tokens[-1]
    user.call("release")


@pytest.mark.slow
def test_a_given_token_is_not_set_again_until_its_last_undo_is_done(valkey, proxy, user):
    with pytest.raises(redis.TimeoutError, match="is free"):
        user.call("acquire", blocking=False, token="own")
    with pytest.raises(redis.TimeoutError, match="is free"):
        user.call("do_acquire", b"own")
    assert not raw(valkey, "EXISTS", "name")

    end_the_silent_connection(proxy, user, b"own")
    assert user.call("acquire", blocking=False, token="own")
    assert raw(valkey, "GET", "name") == b"own"
