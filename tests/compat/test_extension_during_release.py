"""A heartbeat's extension that overlaps the release raises the same error as in redis-py."""

import asyncio
import threading
from contextlib import ExitStack, suppress
from functools import partial
from uuid import uuid4

import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import LockError, LockNotOwnedError

import redbolt
from redbolt.compat.redis_py import Lock as CompatLock
from tests.support.clients import eventually, raw
from tests.support.crowds import LONG, TIMEOUT
from tests.support.scripted_sentinels import ScriptedSentinel

each_extension = pytest.mark.parametrize("action", ["extend", "reacquire"])


def extension_of(lock, action):
    return partial(lock.extend, 10) if action == "extend" else lock.reacquire


@each_extension
@pytest.mark.parametrize("ending", ["clear_faults", "reset_connections"], ids=["refused", "disconnected"])
def test_extension_that_ends_after_the_release_is_not_owned(harness, callers, valkey, proxy, action, ending):
    client = callers.connect(proxy, retry=harness.retry(NoBackoff(), 1))

    def error_of(lock):
        extend = extension_of(lock, action)
        assert callers.do(lock.acquire)
        callers.do(extend)  # loads the script

        # The extension begins between the two steps of the release: deleting the key and clearing the token.
        callers.do(lock.do_release, expected_token=lock.local.token)
        proxy.hold("down")
        replies = proxy.replies
        extending = callers.start(extend)
        eventually(lambda: proxy.replies > replies, what="the server has refused the extension")
        lock.local.token = None
        getattr(proxy, ending)()
        proxy.clear_faults()
        return extending.exception(TIMEOUT)

    expected = error_of(harness.lock_module.Lock(client, "name", LONG, thread_local=False))
    error = error_of(callers.lock(client))

    assert type(error) is type(expected) is LockNotOwnedError
    assert str(error) == str(expected)
    assert not raw(valkey, "EXISTS", "name")


@each_extension
@pytest.mark.parametrize("api", ["tasks"])
def test_heartbeat_task_right_behind_the_release_gets_a_lock_error(callers, client, valkey, action):
    lock = callers.lock(client)

    async def call(method):
        await method()

    async def overlap():
        calls = call(lock.release), call(extension_of(lock, action))
        return await asyncio.gather(*calls, return_exceptions=True)

    assert callers.do(lock.acquire)
    release_error, error = callers.do(overlap)

    assert release_error is None
    assert isinstance(error, LockError)  # older versions of redis-py clear the token first
    assert not raw(valkey, "EXISTS", "name")


@pytest.mark.heavy
@pytest.mark.parametrize("has_sentinels", [False, True])
def test_release_that_races_with_a_heartbeat_succeeds(forced_engine, valkey, background, has_sentinels):
    with ScriptedSentinel(uuid4().hex, valkey) as sentinel, ExitStack() as stack:
        if has_sentinels:
            sentinels = redis.Sentinel([(sentinel.host, sentinel.port)], sentinel_kwargs={"protocol": 2})
            stack.callback(sentinels.sentinels[0].close)
            client = stack.enter_context(sentinels.master_for(sentinel.service))
        else:
            client = stack.enter_context(redis.Redis.from_url(valkey.url))
        stack.callback(redbolt.close)

        def beat(lock, has_begun):
            has_begun.set()
            with suppress(redis.exceptions.LockError):
                lock.extend(600, replace_ttl=True)

        for number in range(1000):
            lock = CompatLock(client, f"name:{number}", 600, thread_local=False)
            assert lock.acquire()
            has_begun = threading.Event()
            beating = background.submit(beat, lock, has_begun)
            has_begun.wait()
            lock.release()
            beating.result()
        assert raw(valkey, "DBSIZE") == 0
