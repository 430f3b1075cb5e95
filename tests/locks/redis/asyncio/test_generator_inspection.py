"""What redbolt learns about a generator from the interpreter, and what happens if that changes."""

import asyncio
import gc
import sys
from contextlib import asynccontextmanager, contextmanager

import pytest
from click.testing import CliRunner

import redbolt.asyncio
from redbolt._base import interpreter
from redbolt._cli.commands import cli
from tests import installed
from tests.support.clients import eventually, raw


def test_generator_under_a_context_manager_decorator_is_not_itself_a_context_manager():
    def is_context_manager():
        return interpreter.is_run_by_contextlib(sys._getframe(1))

    @contextmanager
    def manager():
        yield is_context_manager()

    @asynccontextmanager
    async def async_manager():
        yield is_context_manager()

    @manager()
    def stream():
        yield is_context_manager()

    @async_manager()
    async def async_stream():
        yield is_context_manager()

    async def main():
        async with async_manager() as answer:
            assert answer
        assert [answer async for answer in async_stream()] == [False]

    with manager() as answer:
        assert answer
    assert list(stream()) == [False]
    asyncio.run(main())


@pytest.fixture(params=[True, False], ids=["always tracked", "never tracked"])
def changed_collector(request, monkeypatch):
    monkeypatch.setattr(gc, "is_tracked", lambda _: request.param)
    interpreter.can_detect_finished_generators.cache_clear()
    yield
    monkeypatch.undo()
    interpreter.can_detect_finished_generators.cache_clear()


def test_this_python_reveals_finished_generators(valkey):
    assert interpreter.can_detect_finished_generators()
    assert "generator" not in CliRunner().invoke(cli, ["doctor", "--node", valkey.url]).output


@pytest.mark.usefixtures("changed_collector", "forced_engine")
@pytest.mark.parametrize("kind", [redbolt.asyncio.Lock, redbolt.asyncio.ReentrantLock])
def test_generator_keeps_its_lock_if_its_end_cannot_be_detected(valkey, clock, kind):
    async def stream():
        async with kind(valkey.url, "chat", 30, renew=True) as lock:
            yield lock.lease
            yield lock.held

    async def main():
        chunks = stream()
        lease = await asyncio.ensure_future(anext(chunks))
        clock(11)
        await asyncio.to_thread(eventually, lambda: lease.left() > 20, what="the lease is renewed")

        assert not await kind(valkey.url, "chat").acquire(blocking=False)
        assert await asyncio.ensure_future(anext(chunks))
        await chunks.aclose()

    asyncio.run(main())
    assert not raw(valkey, "EXISTS", "chat")


@pytest.mark.usefixtures("changed_collector")
def test_doctor_warns_if_the_end_of_a_generator_cannot_be_detected(valkey):
    result = CliRunner().invoke(cli, ["doctor", "--node", valkey.url])

    assert "hint: redbolt cannot tell when a generator has ended" in result.output
    assert result.exit_code == 0


@pytest.mark.usefixtures("changed_collector")
def test_wheel_fails_its_test_if_the_end_of_a_generator_cannot_be_detected(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["installed", "pure"])
    monkeypatch.setattr(installed, "find_engine_problem", lambda _: "")
    monkeypatch.setattr(installed, "os", None)  # stops the function before it could run the tests

    with pytest.raises(SystemExit, match="cannot tell when a generator has ended"):
        installed.main()
