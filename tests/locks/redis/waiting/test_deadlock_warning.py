"""The warning for a caller that holds one lock and waits long for another."""

from concurrent.futures import as_completed
from types import SimpleNamespace

import pytest

import redbolt
from redbolt._base.clock import NEVER
from redbolt._locks.holders.deadlocks import DeadlockCheck
from tests.locks.redis.waiting.test_long_waits import LEASE, LOCKS, module_of
from tests.support.actors import each_api
from tests.support.clients import eventually, raw, urls_of
from tests.support.databases import postgresql  # noqa: F401

pytestmark = [each_api, pytest.mark.usefixtures("forced_engine")]


@pytest.fixture
def warnings_of_wait(actors, clock, monkeypatch, caplog):
    """Return a function that makes callers wait 30 simulated seconds, and returns the deadlock warnings."""
    due = {}
    poll = DeadlockCheck.poll

    def record(self, now):
        due[self] = poll(self, now)
        return due[self]

    def run(blocker, wanted, *callers):
        holder = actors.new()
        assert holder.do(blocker.acquire)
        waits = []
        for caller in callers:
            waits.append(caller.start(wanted.acquire))
            eventually(lambda: len(due) == len(waits))
        clock(30)
        eventually(lambda: set(due.values()) == {NEVER})

        holder.do(blocker.release)
        for wait in as_completed(waits, 20):  # any order: the clock jump can make a loop look stalled
            assert wait.result()
            callers[waits.index(wait)].do(wanted.release)
        return [message for message in caplog.messages if "opposite order" in message]

    monkeypatch.setattr(DeadlockCheck, "poll", record)
    return run


@pytest.fixture
def account(actors, valkeys):
    return module_of(actors).Lock(valkeys[0].url, "other account", **LEASE)


@pytest.mark.parametrize("kind", LOCKS)
def test_deadlock_warning_is_logged_for_a_holder_queued_behind_other_waiters(
    actors, valkeys, account, warnings_of_wait, kind
):
    held = LOCKS[kind](module_of(actors), urls_of(valkeys))
    caller = actors.new()
    assert caller.do(held.acquire)
    messages = warnings_of_wait(account, account, actors.new(), caller)
    caller.do(held.release)

    assert len(messages) == (kind != "Semaphore")  # holding a semaphore permit causes no warning
    assert all("'other account'" in text and "'item'" in text and "may" in text for text in messages)


@pytest.mark.parametrize("kind", ["RedLock", "FairLock", "write", "Semaphore", "MultiLock"])
def test_deadlock_warning_is_logged_for_a_wait_on_any_lock_type(
    actors, valkeys, account, warnings_of_wait, kind
):
    wanted = LOCKS[kind](module_of(actors), urls_of(valkeys))
    caller = actors.new()
    assert caller.do(account.acquire)
    assert len(warnings_of_wait(wanted, wanted, caller)) == 1
    caller.do(account.release)


@pytest.fixture(params=["once", "idempotent"])
def job_that_takes(request, actors, valkeys):
    """Make a decorated function whose body acquires and releases a lock."""
    options = {"every": "1h"} if request.param == "once" else {}
    decorate = getattr(redbolt, request.param)(valkeys[0].url, "job", **options, timeout=3000)

    def make(lock):
        def job():
            with lock:
                return True

        async def async_job():
            async with lock:
                return True

        return decorate(job if actors.api == "threads" else async_job)

    return make


def test_deadlock_warning_inside_a_job_does_not_suggest_a_multi_lock(
    actors, account, warnings_of_wait, job_that_takes
):
    job = SimpleNamespace(acquire=job_that_takes(account), release=lambda: None)
    [text] = warnings_of_wait(account, job, actors.new())
    assert "MultiLock" not in text
    assert "same order" in text
    assert "blocking_timeout" in text


def test_blocking_timeout_ends_a_wait_inside_a_job_and_frees_its_lock(
    actors, valkeys, account, job_that_takes
):
    holder = actors.new()
    assert holder.do(account.acquire)
    account.blocking_timeout = 0.05
    with pytest.raises(redbolt.LockTimeout, match="other account"):
        actors.new().do(job_that_takes(account))
    eventually(lambda: not raw(valkeys[0], "EXISTS", "job"))
    holder.do(account.release)


def test_multi_lock_members_cause_no_deadlock_warning(actors, valkeys, warnings_of_wait):
    last = module_of(actors).Lock(valkeys[0].url, "z", **LEASE)
    both = LOCKS["MultiLock"](module_of(actors), urls_of(valkeys))
    assert warnings_of_wait(last, both, actors.new()) == []


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.gate
@pytest.mark.parametrize("engine_kind", ["pure"])
def test_deadlock_warning_is_logged_for_sql_locks(actors, postgresql, warnings_of_wait):  # noqa: F811
    held, wanted = (module_of(actors, ".sql").Lock(postgresql.url, name, timeout=3000) for name in "ab")
    caller = actors.new()
    assert caller.do(held.acquire)
    assert len(warnings_of_wait(wanted, wanted, caller)) == 1
    caller.do(held.release)
