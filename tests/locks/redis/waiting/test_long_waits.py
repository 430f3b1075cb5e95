"""The warning for an unlimited wait behind one holder in the same process."""

import importlib

import pytest

from redbolt._base import long_waits
from redbolt._base.clock import now_ns
from tests.support.actors import each_api
from tests.support.clients import eventually, raw, urls_of
from tests.support.databases import postgresql  # noqa: F401

pytestmark = [each_api, pytest.mark.usefixtures("forced_engine")]
LEASE = {"timeout": 3000, "renew": True}
LOCKS = {
    "Lock": lambda api, urls: api.Lock(urls[0], "item", **LEASE),
    "RedLock": lambda api, urls: api.RedLock(urls, "item", **LEASE),
    "ReentrantLock": lambda api, urls: api.ReentrantLock(urls[0], "item", **LEASE),
    "FairLock": lambda api, urls: api.FairLock(urls[0], "item", **LEASE),
    "Semaphore": lambda api, urls: api.Semaphore(urls[0], "item", 1, **LEASE),
    "MultiLock": lambda api, urls: api.MultiLock(*(api.Lock(urls[0], key, **LEASE) for key in ("item", "z"))),
    "write": lambda api, urls: api.ReadWriteLock(urls[0], "item", **LEASE).write,
    "read": lambda api, urls: api.ReadWriteLock(urls[0], "item", **LEASE).read,
}
PAIRS = [*((kind, kind) for kind in LOCKS if kind != "read"), ("read", "write"), ("write", "read")]


def module_of(actors, suffix=""):
    return importlib.import_module(("redbolt" if actors.api == "threads" else "redbolt.asyncio") + suffix)


def warnings_in(caplog):
    return [message for message in caplog.messages if "deadlocked" in message]


@pytest.fixture
def advance(clock, monkeypatch):
    """Return a function that advances the clock, and waits until a waiter has run its long-wait check."""
    times = [0]
    check = long_waits.LongWaitMonitor.check

    def record(self, holders, now):
        next_ns = check(self, holders, now)
        times.append(now)
        return next_ns

    def move(seconds):
        until_ns = now_ns() + seconds * 10**9
        clock(seconds)
        eventually(lambda: max(times) >= until_ns or clock(0.1))

    monkeypatch.setattr(long_waits.LongWaitMonitor, "check", record)
    return move


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize(("held", "wanted"), PAIRS)
def test_a_wait_behind_one_local_holder_warns_once(actors, valkeys, advance, caplog, held, wanted):
    outer, inner = (LOCKS[kind](module_of(actors), urls_of(valkeys)) for kind in (held, wanted))
    parent, child = actors.new(), actors.new()
    assert parent.do(outer.acquire)
    waiting = child.start(inner.acquire)
    try:
        advance(2)
        advance(15)
        assert not warnings_in(caplog)
        advance(16)
        assert warnings_in(caplog)
        advance(40)
    finally:
        parent.do(outer.release)
        assert waiting.result(10)
        child.do(inner.release)
    [message] = warnings_in(caplog)
    assert "item" in message


def test_a_wait_behind_another_process_does_not_warn(actors, valkeys, advance, caplog):
    lock = LOCKS["Lock"](module_of(actors), urls_of(valkeys))
    raw(valkeys[0], "SET", "item", "other", "PX", 100_000)
    child = actors.new()
    waiting = child.start(lock.acquire)
    advance(2)
    advance(40)
    raw(valkeys[0], "DEL", "item")
    assert waiting.result(10)
    child.do(lock.release)
    assert not warnings_in(caplog)


@pytest.mark.parametrize("steady", [[], ["one of two permits"]])
def test_a_wait_behind_changing_holders_does_not_warn(actors, caplog, steady):
    wait = long_waits.LongWaitMonitor("item", 1 + len(steady))
    for second in range(0, 200, 5):
        wait.check([*steady, second // 25], second * 10**9)
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.parametrize("engine_kind", ["pure"])
@pytest.mark.parametrize("thread_local", [True, False])
def test_a_wait_behind_a_local_sql_holder_warns_once(actors, postgresql, advance, caplog, thread_local):  # noqa: F811
    make = module_of(actors, ".sql").Lock
    outer, inner = (make(postgresql.url, "item", timeout=3000, thread_local=thread_local) for _ in range(2))
    parent, child = actors.new(), actors.new()
    assert parent.do(outer.acquire)
    waiting = child.start(inner.acquire)
    for seconds in (2, 31, 31):
        advance(seconds)
    parent.do(outer.release)
    assert waiting.result(10)
    child.do(inner.release)
    assert len(warnings_in(caplog)) == 1
