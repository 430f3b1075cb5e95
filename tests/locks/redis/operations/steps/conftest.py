import asyncio

import pytest

import redbolt.asyncio


class Caller:
    """Runs a function inside a lock's ``with`` block, in a thread or in an asyncio task."""

    def __init__(self, runner):
        self.runner = runner
        self.api = redbolt if runner is None else redbolt.asyncio

    def wait(self, function, *arguments):
        """Call a function that blocks. The event loop, if there is one, runs meanwhile."""
        if self.runner is None:
            return function(*arguments)
        return self.runner.run(asyncio.to_thread(function, *arguments))

    def run_in_block(self, lock, body=lambda: None):
        async def in_task():
            async with lock:
                return body()

        if self.runner is not None:
            return self.runner.run(in_task())
        with lock:
            return body()


@pytest.fixture(params=["threads", "tasks"])
def caller(request):
    with asyncio.Runner() as runner:
        yield Caller(runner if request.param == "tasks" else None)


@pytest.fixture(params=["Lock", "ReentrantLock"])
def lock_type(request):
    return request.param


@pytest.fixture(autouse=True)
def _each_engine(forced_engine):
    """All tests of this folder run on each engine."""
