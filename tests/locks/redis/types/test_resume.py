"""`resume`: a web request acquires a lock, and exactly one worker takes it over by its token."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockNotOwned, NodesUnavailable
from tests.support import forked
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw
from tests.support.proxy import FaultProxy

NAME = "export:17"


@pytest.fixture(params=[redbolt, redbolt.asyncio], ids=["threads", "tasks"])
def api(request, engine_kind, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    return request.param


@pytest.fixture
def token(valkey):
    return redbolt.Locker(valkey.url).acquire(NAME, timeout=600)


def resume(lock, token, body=lambda lock: None):
    """Run a resumed block, and return the result of its body."""
    if isinstance(lock, redbolt.Lock):
        with lock.resume(token) as entered:
            return body(entered)

    async def main():
        async with lock.resume(token) as entered:
            return body(entered)

    return asyncio.run(main())


@pytest.mark.every_case
@pytest.mark.parametrize("convert_token", [str, str.encode])
def test_resume_replaces_the_token_and_works_only_once(api, valkey, token, convert_token):
    def body(lock):
        assert raw(valkey, "GET", NAME) == lock.lease.token != token.encode()
        assert 0 < raw(valkey, "PTTL", NAME) <= 30_000
        with pytest.raises(LockNotOwned, match=f"is held: .*{os.getpid()}.*test_resume.py"):
            resume(redbolt.Lock(valkey.url, NAME), token)
        assert not redbolt.Locker(valkey.url).release(NAME, token)

    resume(api.Lock(valkey.url, NAME), convert_token(token), body)

    with pytest.raises(LockNotOwned, match="The lock is free"):
        resume(api.Lock(valkey.url, NAME), token)
    assert not raw(valkey, "EXISTS", NAME)


def test_resume_with_a_wrong_token_changes_nothing(api, valkey, token):
    for _ in range(3):  # the engine first uses a script, then probes for the native command, then uses it
        with pytest.raises(LockNotOwned, match="is held"):
            resume(api.Lock(valkey.url, NAME), "wrong")
    assert raw(valkey, "GET", NAME) == token.encode()
    assert raw(valkey, "PTTL", NAME) > 500_000


def test_resume_rejects_an_invalid_token(api, valkey):
    lock = api.Lock(valkey.url, NAME)
    with pytest.raises(TypeError, match=r"Locker.acquire\(\) returns None"):
        lock.resume(None)
    with pytest.raises(TypeError, match="token"):
        lock.resume(17)
    with pytest.raises(ValueError, match="empty"):
        lock.resume("")


def test_resume_accepts_the_token_of_a_redis_py_lock(api, valkey):
    with redis.Redis.from_url(valkey.url) as client:
        theirs = client.lock(NAME)
        assert theirs.acquire()
        assert resume(api.Lock(client, NAME), theirs.local.token, lambda lock: client.pttl(NAME)) > 0
        assert not theirs.locked()


def test_resumed_lease_is_renewed_until_max_hold(api, valkey, token, clock):
    losses = []

    def body(lock):
        raw(valkey, "PEXPIRE", NAME, 19_000)
        clock(11)
        eventually(lambda: raw(valkey, "PTTL", NAME) > 19_000)
        clock(40)
        eventually(lock.lost.is_set)
        if api is redbolt:  # an asyncio callback cannot run while this body blocks the loop
            eventually(lambda: losses)

    lock = api.Lock(valkey.url, NAME, max_hold=45, on_lost=lambda lease, reason: losses.append(reason))
    with pytest.raises(LockLost):
        resume(lock, token, body)


def test_resumed_lease_gets_a_higher_fence(api, valkey):
    with redbolt.Lock(valkey.url, NAME, fence=True) as first:
        before = first.lease.fence
    token = redbolt.Locker(valkey.url).acquire(NAME)
    assert resume(api.Lock(valkey.url, NAME, fence=True), token, lambda lock: lock.lease.fence) > before


def test_resume_emits_observer_events(api, valkey, token):
    events = []
    stop = redbolt.observe(events.append)
    try:
        resume(api.Lock(valkey.url, NAME), token)
        with pytest.raises(LockNotOwned):
            resume(api.Lock(valkey.url, NAME), token)
    finally:
        stop()
    assert [event.what for event in events] == ["acquired", "released", "refused"]


def test_token_is_valid_again_after_a_lost_resume_reply(api, valkey, proxy, token):
    proxy.drop_reply(then="reset")
    with pytest.raises(NodesUnavailable, match="cannot resume"):
        resume(api.Lock(proxy.url, NAME), token, pytest.fail)

    eventually(lambda: raw(valkey, "GET", NAME) == token.encode())
    assert raw(valkey, "PTTL", NAME) > 0
    assert resume(api.Lock(valkey.url, NAME), token, lambda lock: lock.held)
    assert not raw(valkey, "EXISTS", NAME)


def test_token_stays_valid_if_the_server_rejects_the_resume(api, valkey, token):
    lock = api.Lock(valkey.url, NAME)
    raw(valkey, "CONFIG", "SET", "maxmemory", 1)  # the token exchange now fails, but deletes work
    try:
        with pytest.raises(NodesUnavailable):
            resume(lock, token, pytest.fail)
    finally:
        raw(valkey, "CONFIG", "SET", "maxmemory", 0)
    assert resume(lock, token, lambda lock: lock.held)


def test_waiter_cannot_acquire_during_a_resume(api, valkey, token):
    order = []

    def wait():
        with redbolt.Lock(valkey.url, NAME, sleep=0.001):
            order.append("waiter")

    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(wait)
        eventually(lambda: raw(valkey, "KEYS", "redbolt_queue:*"))
        resume(api.Lock(valkey.url, NAME), token, lambda lock: order.append("worker"))
        waiter.result()
    assert order == ["worker", "waiter"]


def test_redlock_leaves_no_old_token_on_a_node_that_missed_the_resume(api, valkeys):
    servers = list(valkeys)[:3]
    for server in servers:
        raw(server, "SET", NAME, "token", "PX", 600_000)

    def body(lock):
        assert lock.lease.fence
        proxy.clear_faults()

    with FaultProxy(servers[2]) as proxy:
        proxy.blackhole("up")
        lock = api.RedLock(
            [servers[0].url, servers[1].url, proxy.url], NAME, fence=True, node_timeout=LONG_NODE_TIMEOUT
        )
        resume(lock, "token", body)
        eventually(lambda: not any(raw(server, "EXISTS", NAME) for server in servers))


CONTENDER_PROGRAM = """
import sys, redbolt
for token in sys.stdin:
    try:
        with redbolt.Lock(sys.argv[1], sys.argv[2], node_timeout=10).resume(token.strip()):
            entered = 1
    except redbolt.LockNotOwned:
        entered = 0
    print(entered, flush=True)
"""


@pytest.mark.slow
def test_only_one_of_twenty_processes_can_resume_a_token(engine_kind, valkey, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    command = [sys.executable, "-c", CONTENDER_PROGRAM, valkey.url, NAME]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        contenders = [stack.enter_context(forked.Popen(command, **pipes)) for _ in range(20)]
        for _ in range(200):
            token = redbolt.Locker(valkey.url, node_timeout=10).acquire(NAME, timeout=600)
            for contender in contenders:
                print(token, file=contender.stdin, flush=True)
            assert sum(int(contender.stdout.readline()) for contender in contenders) == 1


def test_resume_method_of_a_mixin_takes_precedence_in_either_base_order(api, valkey):
    class Pausable:
        def resume(self):
            return "its own"

    for bases in (Pausable, api.Lock), (api.Lock, Pausable):
        assert type("Own", bases, {})(valkey.url, NAME).resume() == "its own"


def test_only_lock_and_redlock_have_resume(api):
    names = {name for name in api.__all__ if hasattr(getattr(api, name), "resume")}
    assert names - {"Stock"} == {"Lock", "RedLock"}  # a stock resumes its sales, not a lease
