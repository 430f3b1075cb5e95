"""A leader steps down on request or if its callback fails, and a candidate reports setup errors."""

import asyncio
import threading
import uuid
from contextlib import AsyncExitStack

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import awaited, eventually_async, run

TIMEOUT = 10 * SLACK


async def call(method, *arguments):
    return await awaited(method(*arguments))


@pytest.fixture
def server(engine_kind, valkey):
    return {"client": valkey.url, "engine": engine_kind}


@pytest.fixture
def election(module, server, monkeypatch):
    """Runs ``scenario(add_candidate)``, where ``await add_candidate(on_change)`` adds a candidate."""
    monkeypatch.setattr("redbolt._services.jobs.election._SESSION_ACQUIRE_TIMEOUT", 0.2)
    shared = {"name": uuid.uuid4().hex, **server}

    async def main(scenario):
        async def add_candidate(on_change=None, **options):
            leader = module.leader(on_change=on_change, **shared | options)
            if module is redbolt:
                stack.callback(leader._thread.join, TIMEOUT)
                return stack.enter_context(leader)
            return await stack.enter_async_context(leader)

        async with AsyncExitStack() as stack:
            stack.push_async_callback(redbolt.asyncio.close)
            await scenario(add_candidate)

    return lambda scenario: run(lambda: main(scenario))


class TestOnEachBackend:
    def test_candidate_that_joins_after_a_step_down_becomes_leader(self, election):
        async def scenario(add_candidate):
            changes = []
            first = await add_candidate(changes.append)
            assert await call(first.wait, TIMEOUT)
            await call(first.step_down)
            assert changes == [True, False]
            assert not await call(first.lock.locked)
            assert not await call(first.wait, 0.05)
            assert await call((await add_candidate()).wait, TIMEOUT)

        election(scenario)

    def test_leader_rejoins_the_election_after_the_given_pause(self, election):
        async def scenario(add_candidate):
            first = await add_candidate()
            assert await call(first.wait, TIMEOUT)
            second = await add_candidate()
            await call(second.step_down, "1h")  # no effect, because this candidate is not the leader
            with pytest.raises(ValueError, match="pause"):
                first.step_down(-1)
            assert first.leads
            await call(first.step_down, "1h")
            assert await call(second.wait, TIMEOUT)
            lease = second._lease
            await call(second.step_down, 0.01)
            assert await call(second.wait, TIMEOUT)
            assert second._lease is not lease

        election(scenario)

    @pytest.mark.parametrize("fails", [False, True])
    def test_leadership_passes_on_if_the_callback_steps_down_or_fails(self, election, fails, caplog):
        changes, candidates = [], []

        def start(leads):
            changes.append(leads)
            if fails:
                raise ConnectionError("no database")
            eventually(lambda: candidates)[0].step_down()

        async def scenario(add_candidate):
            candidates.append(await add_candidate(start))
            await eventually_async(lambda: changes)
            assert await call((await add_candidate()).wait, TIMEOUT)
            assert changes == [True, False]

        election(scenario)
        assert ("has failed" in caplog.text) == fails


def test_step_down_keeps_the_lock_until_a_running_callback_returns(election, module, monkeypatch):
    monkeypatch.setattr(f"{module.leader.__module__}.STEP_DOWN_TIMEOUT", 0.01)
    monkeypatch.setattr(f"{module.leader.__module__}.CALLBACK_TIMEOUT", 0.01)
    changes, done = [], threading.Event()

    def work(leads):
        changes.append(leads)
        return done.wait(TIMEOUT) if module is redbolt else eventually_async(done.is_set)

    async def scenario(add_candidate):
        leader = await add_candidate(work)
        await eventually_async(lambda: changes)
        await call(leader.step_down)
        assert not leader.leads
        await eventually_async(lambda: changes == [True, False])
        assert await call(leader.lock.locked)
        done.set()
        assert await call((await add_candidate()).wait, TIMEOUT)
        assert changes == [True, False, False]

    election(scenario)


@pytest.mark.parametrize("module", [redbolt.asyncio])
def test_close_does_not_interrupt_a_step_down(election):
    async def scenario(add_candidate):
        changes, stopped = [], asyncio.Event()

        async def on_change(leads):
            changes.append(leads)
            await (leader.step_down() if leads else stopped.wait())
            changes.append("returned")

        leader = await add_candidate(on_change)
        await eventually_async(lambda: False in changes)
        asyncio.get_running_loop().call_soon(stopped.set)
        await leader.close()
        assert changes == [True, "returned", False, "returned"]
        assert not await leader.lock.locked()

    election(scenario)


@pytest.mark.parametrize(("options", "pause"), [({}, 5), ({"sleep": 0.1}, 5), ({"sleep": 20}, 22)])
def test_step_down_pause_exceeds_the_polling_interval(election, options, pause):
    async def scenario(add_candidate):
        leader = await add_candidate(**options)
        assert await call(leader.wait, TIMEOUT)
        await call(leader.step_down)
        assert leader._rejoin_delay == pause

    election(scenario)


@pytest.mark.slow
def test_wait_raises_setup_error_until_the_credentials_are_accepted(election, module, valkey, monkeypatch):
    monkeypatch.setattr("redbolt._services.jobs.leader._ERROR_BACKOFF", 0.05)
    user = uuid.uuid4().hex

    async def scenario(add_candidate):
        first = await add_candidate()
        assert await call(first.wait, TIMEOUT)
        leader = await add_candidate(client=f"redis://{user}:secret@{valkey.host}:{valkey.port}")
        for timeout in TIMEOUT, 0:
            with pytest.raises(redbolt.SetupError):
                await call(leader.wait, timeout)
        raw(valkey, "ACL", "SETUSER", user, "on", ">secret", "~*", "&*", "+@all")
        await eventually_async(lambda: leader._failure is None)
        assert not await call(leader.wait, 0)
        await call(first.close)
        assert await call(leader.wait, TIMEOUT)

    try:
        election(scenario)
    finally:
        raw(valkey, "ACL", "DELUSER", user)


def test_wait_reports_an_unexpected_error_and_the_candidate_recovers(election, module, monkeypatch):
    monkeypatch.setattr("redbolt._services.jobs.leader._ERROR_BACKOFF", 0.05)

    def fail(*arguments, **options):
        raise OSError("too many open files")

    async def scenario(add_candidate):
        with monkeypatch.context() as patch:
            patch.setattr(module.Lock, "acquire", fail)
            leader = await add_candidate()
            with pytest.raises(OSError, match="too many open files"):
                await call(leader.wait, TIMEOUT)
        await eventually_async(lambda: leader.leads)
        assert await call(leader.wait, TIMEOUT)

    election(scenario)
