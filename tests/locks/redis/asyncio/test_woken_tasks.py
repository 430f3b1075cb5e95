"""On the native engine, replies wake their tasks in order, and do not starve other tasks."""

import asyncio
import contextvars
import threading

import pytest

import redbolt.asyncio
from redbolt._redis.engine import engine_for
from redbolt._redis.protocol.quorum import GRANTED
from tests.support.clients import SLACK, raw
from tests.support.event_loops import LoopClient, eventually_async
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, send, wait

pytestmark = pytest.mark.every_case

OPTIONS = {"engine": "native", "node_timeout": 20 * SLACK}


async def cycle(node, name="name"):
    async with redbolt.asyncio.Lock(node.url, name, **OPTIONS):
        pass


def run_without_debug(main):
    return asyncio.run(asyncio.wait_for(main(), 10 * SLACK), debug=False)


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


def test_tasks_resume_in_reply_order_and_in_their_own_contexts(valkey):
    own = contextvars.ContextVar("own")
    entered = []

    async def enter_lock(number):
        own.set(number)
        async with redbolt.asyncio.Lock(valkey.url, f"name {number}", **OPTIONS):
            entered.append(own.get())

    async def main():
        await cycle(valkey)
        await asyncio.gather(*map(enter_lock, range(10)))

    run_without_debug(main)

    assert entered == list(range(10))


def test_system_exit_in_a_woken_task_propagates_and_leaves_the_loop_usable(valkey):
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
    loop_errors = []

    def fail_once(callback, *arguments, **options):
        loop = asyncio.get_running_loop()
        if callback is not print:  # only the second attempt's callback, `print`, must fail to be scheduled
            return type(loop).call_soon(loop, callback, *arguments, **options)
        del loop.call_soon
        raise OSError("interrupted")

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.append(str(context["exception"])))
        client = LoopClient(engine_for((redbolt.Node.from_url(node.url),), "native"))
        first = client.attempt(b"first", limit=20)
        woken = []
        first.future.add_done_callback(woken.append)
        client.attempt(b"second", limit=20).future.add_done_callback(print)
        await eventually_async(lambda: len(node.received()) == 2)

        loop.call_soon = fail_once
        proceed.set()
        try:
            await eventually_async(lambda: woken)
        finally:
            client.close()
            client.engine.close()
        return first.votes.verdict

    proceed = threading.Event()
    with ScriptedNode([expect("SET"), expect("SET"), wait(proceed), send(OK + OK)]) as node:
        assert run_without_debug(main) == GRANTED
    assert loop_errors == ["interrupted"]


def test_in_debug_mode_a_slow_step_is_blamed_on_its_task(valkey, caplog):
    async def main():
        await cycle(valkey)
        asyncio.get_running_loop().slow_callback_duration = 0  # each step counts as slow
        asyncio.current_task().set_name("the slow one")
        await cycle(valkey)

    asyncio.run(main(), debug=True)

    assert sum("the slow one" in message for message in caplog.messages) >= 3
