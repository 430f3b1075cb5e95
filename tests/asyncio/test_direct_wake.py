"""On the native engine, a task goes on in the iteration of the loop that has read its reply."""

import asyncio
import contextvars
import importlib
import selectors
import threading
import weakref

import pytest

import redbolt.asyncio
from redbolt._engine import engine_for
from redbolt._redis.quorum import GRANTED
from tests.support.clients import SLACK, raw
from tests.support.event_loops import Asker, on_loop, soon, turns
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, send, wait

pytestmark = pytest.mark.every_case

OPTIONS = {"engine": "native", "node_timeout": 20 * SLACK}


class CountingSelector(selectors.DefaultSelector):
    """Counts the iterations of a loop that do not wait, because a callback is scheduled."""

    hurried = 0

    def select(self, timeout=None):
        events = super().select(timeout)
        self.hurried += timeout == 0
        return events


async def cycle(node, name="name"):
    async with redbolt.asyncio.Lock(node.url, name, **OPTIONS):
        pass


def run_without_debug(main):
    return asyncio.run(asyncio.wait_for(main(), 10 * SLACK), debug=False)


def test_a_reply_needs_no_second_iteration(valkey):
    selector = CountingSelector()

    async def main():
        await cycle(valkey)
        before = selector.hurried
        for number in range(20):
            await cycle(valkey, f"name {number}")
        return selector.hurried - before

    with asyncio.Runner(debug=False, loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
        assert runner.run(main()) < 10  # a timer may be due; futures of asyncio take 40


def test_other_tasks_run_between_any_two_requests(valkey):
    steps = []

    async def bystander():
        while True:
            steps.append("bystander")
            await asyncio.sleep(0)

    async def main():
        other = asyncio.create_task(bystander())
        for number in range(20):
            async with redbolt.asyncio.Lock(valkey.url, f"name {number}", **OPTIONS):
                steps.append("holder")
            steps.append("holder")
        other.cancel()

    run_without_debug(main)

    assert "holder holder" not in " ".join(steps)


def test_tasks_go_on_in_the_order_of_their_replies_and_in_their_own_contexts(valkey):
    own = contextvars.ContextVar("own")
    entered = []

    async def one(number):
        own.set(number)
        async with redbolt.asyncio.Lock(valkey.url, f"name {number}", **OPTIONS):
            entered.append(own.get())

    async def main():
        await cycle(valkey)
        await asyncio.gather(*map(one, range(10)))

    run_without_debug(main)

    assert entered == list(range(10))


def test_an_exit_in_a_woken_task_ends_the_run_and_leaves_the_loop_usable(valkey):
    async def leave():
        await cycle(valkey)
        raise SystemExit(3)

    with asyncio.Runner(debug=False) as runner:
        with pytest.raises(SystemExit, match="3"):
            runner.run(leave())
        runner.run(cycle(valkey))

    assert raw(valkey, "DBSIZE") == 0


def test_an_error_while_replies_are_delivered_does_not_lose_the_first_task():
    """Two replies come at once, and the loop fails to schedule the callback of the second."""
    complaints = []

    def fail_once(callback, *arguments, **options):
        loop = asyncio.get_running_loop()
        if callback is not print:  # the test's own task may wake before the replies come
            return type(loop).call_soon(loop, callback, *arguments, **options)
        del loop.call_soon
        raise OSError("interrupted")

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: complaints.append(str(context["exception"])))
        asker = Asker(engine_for((redbolt.Node.from_url(node.url),), "native"))
        first = asker.attempt(b"first", limit=20)
        woken = []
        first.future.add_done_callback(woken.append)
        asker.attempt(b"second", limit=20).future.add_done_callback(print)
        await soon(lambda: len(node.received()) == 2)

        loop.call_soon = fail_once
        go.set()
        try:
            await soon(lambda: woken)
        finally:
            asker.close()
            asker.engine.close()
        return first.votes.verdict

    go = threading.Event()
    with ScriptedNode([expect("SET"), expect("SET"), wait(go), send(OK + OK)]) as node:
        assert run_without_debug(main) == GRANTED
    assert complaints == ["interrupted"]


def test_in_debug_mode_a_slow_step_is_blamed_on_its_task(valkey, caplog):
    async def main():
        await cycle(valkey)
        asyncio.get_running_loop().slow_callback_duration = 0  # each step counts as slow
        asyncio.current_task().set_name("the slow one")
        await cycle(valkey)

    asyncio.run(main(), debug=True)

    assert sum("the slow one" in message for message in caplog.messages) >= 3


# ---- the future itself, beside one of asyncio ----


def native_future():
    return importlib.import_module("redbolt._core").ReplyFuture(weakref.ref(asyncio.get_running_loop()))


both_futures = pytest.mark.parametrize("make", [native_future, asyncio.Future], ids=["native", "asyncio"])


@both_futures
@pytest.mark.parametrize("message", [None, "why"])
@on_loop
async def test_a_cancelled_task_cancels_its_future(make, message):
    future = make()

    async def waiter():
        await future

    task = asyncio.create_task(waiter())
    await turns()
    assert asyncio.isfuture(future)
    assert "pending" in repr(future)
    with pytest.raises(asyncio.InvalidStateError):
        future.result()

    task.cancel(message)

    assert future.done()
    assert future.cancelled()
    assert not task.done()
    assert not future.cancel()
    with pytest.raises(asyncio.CancelledError) as caught:
        await task
    assert caught.value.args == (() if message is None else (message,))
    with pytest.raises(asyncio.CancelledError):
        future.exception()


@both_futures
@on_loop
async def test_callbacks_are_scheduled_once_and_in_order(make):
    future = make()
    called = []
    future.add_done_callback(lambda _: called.append("first"))
    future.add_done_callback(called.append)
    future.add_done_callback(lambda _: called.append("second"))
    assert future.remove_done_callback(called.append) == 1

    assert future.cancel()
    future.add_done_callback(lambda _: called.append("late"))
    assert not called

    await turns()
    assert called == ["first", "second", "late"]
