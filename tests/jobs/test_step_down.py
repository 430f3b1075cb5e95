"""A leader steps down when it is told to or cannot start, and a candidate reports a wrong setup."""

import asyncio
import threading
import uuid
from contextlib import AsyncExitStack

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import awaited, run, soon

LIMIT = 10 * SLACK


async def call(method, *arguments):
    return await awaited(method(*arguments))


@pytest.fixture
def server(engine_kind, valkey):
    return {"client": valkey.url, "engine": engine_kind}


@pytest.fixture
def election(module, server, monkeypatch):
    """Runs ``scenario(stand)``, where ``await stand(on_change)`` adds a candidate."""
    monkeypatch.setattr("redbolt.election._SESSION_ACQUIRE_TIMEOUT", 0.2)
    shared = {"name": uuid.uuid4().hex, **server}

    async def main(scenario):
        async def stand(on_change=None, **options):
            me = module.leader(on_change=on_change, **shared | options)
            if module is redbolt:
                stack.callback(me._thread.join, LIMIT)
                return stack.enter_context(me)
            return await stack.enter_async_context(me)

        async with AsyncExitStack() as stack:
            stack.push_async_callback(redbolt.asyncio.close)
            await scenario(stand)

    return lambda scenario: run(lambda: main(scenario))


class TestOnEachBackend:
    def test_even_a_later_candidate_gets_the_lead(self, election):
        async def scenario(stand):
            news = []
            first = await stand(news.append)
            assert await call(first.wait, LIMIT)
            await call(first.step_down)
            assert news == [True, False]
            assert not await call(first.lock.locked)
            assert not await call(first.wait, 0.05)
            assert await call((await stand()).wait, LIMIT)

        election(scenario)

    def test_it_stands_again_after_the_given_pause(self, election):
        async def scenario(stand):
            first = await stand()
            assert await call(first.wait, LIMIT)
            second = await stand()
            await call(second.step_down, "1h")  # a standby has nothing to give up
            with pytest.raises(ValueError, match="pause"):
                first.step_down(-1)
            assert first.leads
            await call(first.step_down, "1h")
            assert await call(second.wait, LIMIT)
            lease = second._lease
            await call(second.step_down, 0.01)
            assert await call(second.wait, LIMIT)
            assert second._lease is not lease

        election(scenario)

    @pytest.mark.parametrize("fails", [False, True])
    def test_a_callback_steps_down_or_fails(self, election, fails, caplog):
        news, made = [], []

        def start(leads):
            news.append(leads)
            if fails:
                raise ConnectionError("no database")
            eventually(lambda: made)[0].step_down()

        async def scenario(stand):
            made.append(await stand(start))
            await soon(lambda: news)
            assert await call((await stand()).wait, LIMIT)
            assert news == [True, False]

        election(scenario)
        assert ("has failed" in caplog.text) == fails


def test_work_that_the_callback_waits_for_can_step_down(election, module, monkeypatch):
    monkeypatch.setattr(f"{module.__name__}.election.STEP_DOWN_TIMEOUT", 0.01)
    monkeypatch.setattr(f"{module.__name__}.election.CALLBACK_TIMEOUT", 0.01)
    news, done = [], threading.Event()

    def work(leads):
        news.append(leads)
        return done.wait(LIMIT) if module is redbolt else soon(done.is_set)

    async def scenario(stand):
        me = await stand(work)
        await soon(lambda: news)
        await call(me.step_down)
        assert not me.leads
        await soon(lambda: news == [True, False])
        assert await call(me.lock.locked)
        done.set()
        assert await call((await stand()).wait, LIMIT)
        assert news == [True, False, False]

    election(scenario)


@pytest.mark.parametrize("module", [redbolt.asyncio])
def test_close_does_not_interrupt_a_step_down(election):
    async def scenario(stand):
        news, stopped = [], asyncio.Event()

        async def note(leads):
            news.append(leads)
            await (me.step_down() if leads else stopped.wait())
            news.append("returned")

        me = await stand(note)
        await soon(lambda: False in news)
        asyncio.get_running_loop().call_soon(stopped.set)
        await me.close()
        assert news == [True, "returned", False, "returned"]
        assert not await me.lock.locked()

    election(scenario)


@pytest.mark.parametrize(("options", "pause"), [({}, 5), ({"sleep": 0.1}, 5), ({"sleep": 20}, 22)])
def test_the_pause_outlasts_that_of_a_polling_candidate(election, options, pause):
    async def scenario(stand):
        me = await stand(**options)
        assert await call(me.wait, LIMIT)
        await call(me.step_down)
        assert me._rejoin_delay == pause

    election(scenario)


@pytest.mark.slow
def test_wait_reports_a_wrong_password_until_it_is_right(election, module, valkey, monkeypatch):
    monkeypatch.setattr(f"{module.__name__}.election._ERROR_BACKOFF", 0.05)
    user = uuid.uuid4().hex

    async def scenario(stand):
        first = await stand()
        assert await call(first.wait, LIMIT)
        me = await stand(client=f"redis://{user}:secret@{valkey.host}:{valkey.port}")
        for timeout in LIMIT, 0:
            with pytest.raises(redbolt.SetupError):
                await call(me.wait, timeout)
        raw(valkey, "ACL", "SETUSER", user, "on", ">secret", "~*", "&*", "+@all")
        await soon(lambda: me._failure is None)
        assert not await call(me.wait, 0)
        await call(first.close)
        assert await call(me.wait, LIMIT)

    try:
        election(scenario)
    finally:
        raw(valkey, "ACL", "DELUSER", user)


def test_wait_reports_an_unexpected_error_and_the_candidate_recovers(election, module, monkeypatch):
    monkeypatch.setattr(f"{module.__name__}.election._ERROR_BACKOFF", 0.05)

    def fail(*arguments, **options):
        raise OSError("too many open files")

    async def scenario(stand):
        with monkeypatch.context() as patch:
            patch.setattr(module.Lock, "acquire", fail)
            me = await stand()
            with pytest.raises(OSError, match="too many open files"):
                await call(me.wait, LIMIT)
        await soon(lambda: me.leads)
        assert await call(me.wait, LIMIT)

    election(scenario)
