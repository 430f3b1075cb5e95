"""A decorator below ours may start a coroutine and return its future, as in Tornado and Twisted."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from functools import partial, wraps

import pytest

import redbolt

DECORATORS = {
    "locked": redbolt.locked,
    "skipping": partial(redbolt.locked, busy="skip"),
    "once": partial(redbolt.once, every="24h"),
    "idempotent": redbolt.idempotent,
}


class Deferred:
    """The part of Twisted's class that tells its state."""

    called = is_cancelled = False
    paused = 0

    def addCallbacks(self):
        raise NotImplementedError

    def cancel(self):
        self.is_cancelled = True


def returning(future):
    """A generator function below a decorator that returns this future for it."""

    def steps():
        yield

    return wraps(steps)(lambda: future)


@pytest.fixture(params=DECORATORS)
def guard(request, valkey, engine_kind):
    return DECORATORS[request.param](valkey.url, "account", engine=engine_kind)


def test_a_coroutine_that_was_started_as_a_task_is_refused_and_never_runs(guard):
    ran = []

    async def deposit():
        ran.append(True)

    async def main():
        with pytest.raises(TypeError, match="only after its lock is released"):
            guard(wraps(deposit)(lambda: asyncio.ensure_future(deposit())))()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert not ran
    assert guard(lambda: "ran")() == "ran"  # the lock is free, and nothing was recorded


def test_the_deferred_of_a_generator_is_refused(guard):
    deferred = Deferred()
    with pytest.raises(TypeError, match="only after its lock is released"):
        guard(returning(deferred))()
    assert deferred.is_cancelled


def test_a_plain_function_may_return_a_future(valkey):
    future = Future()
    assert redbolt.locked(valkey.url, "account")(lambda: future)() is future
    assert not future.cancelled()


def test_a_coroutine_that_has_finished_under_the_lock_is_accepted(valkey):
    future, deferred = Future(), Deferred()
    future.set_result(1)
    deferred.called = True
    for finished in (future, deferred):
        assert redbolt.locked(valkey.url, "account")(returning(finished))() is finished
