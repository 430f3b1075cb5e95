"""An inner decorator may start a coroutine and return its future, as in Tornado and Twisted."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps

import pytest

import redbolt
from redbolt._base.log import warn_once

DECORATORS = {
    "locked": redbolt.locked,
    "skipping": partial(redbolt.locked, busy="skip"),
    "once": partial(redbolt.once, every="24h"),
    "idempotent": redbolt.idempotent,
}


class Deferred:
    """A stub of Twisted's Deferred, with only its state attributes."""

    called = is_cancelled = False
    paused = 0

    def addCallbacks(self):
        raise NotImplementedError

    def cancel(self):
        self.is_cancelled = True


def function_returning(future):
    """Return a wrapped generator function whose wrapper returns ``future``."""

    def steps():
        yield

    return wraps(steps)(lambda: future)


@pytest.fixture(params=DECORATORS)
def decorator(request, valkey, engine_kind):
    return DECORATORS[request.param](valkey.url, "account", engine=engine_kind)


def test_once_runs_started_coroutine_exactly_once(valkey, engine_kind):
    async def report():
        return "sent"

    async def main():
        start = wraps(report)(lambda: asyncio.ensure_future(report()))
        job = redbolt.once(valkey.url, "report", every="24h", engine=engine_kind)(start)
        return await job(), job()

    assert asyncio.run(main()) == ("sent", None)


def test_pending_deferred_logs_warning_and_is_not_cancelled(decorator, caplog):
    warn_once.cache_clear()
    deferred = Deferred()
    with suppress(redbolt.ResultUnavailable):  # `idempotent` cannot serialize a Deferred
        assert decorator(function_returning(deferred))() is deferred
    assert not deferred.is_cancelled
    assert "lock ends before the job does" in caplog.text


def test_a_plain_function_may_return_a_future(valkey):
    future = Future()
    assert redbolt.locked(valkey.url, "account")(lambda: future)() is future
    assert not future.cancelled()


def test_a_coroutine_that_has_finished_under_the_lock_is_accepted(valkey):
    future, deferred = Future(), Deferred()
    future.set_result(1)
    deferred.called = True
    for finished in (future, deferred):
        assert redbolt.locked(valkey.url, "account")(function_returning(finished))() is finished
