"""A program with an event loop that ends in one of several ways, or forks while the loop runs."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import threading
from collections.abc import Coroutine
from typing import Any

import redbolt
import redbolt.asyncio
from tests.support.programs import main


def lock(
    urls: list[str], engine_kind: str, name: str = "name", timeout: float | None = 30, **options: Any
) -> Any:
    options = {"engine": engine_kind, "node_timeout": 5, **options}
    if len(urls) == 1:
        return redbolt.asyncio.Lock(urls[0], name, timeout, **options)
    return redbolt.asyncio.RedLock(urls, name, timeout, **options)


def _print_line(word: str) -> None:
    print(word, flush=True)


def _new_loop(loop_kind: str) -> asyncio.AbstractEventLoop:
    if loop_kind == "uvloop":
        import uvloop

        return uvloop.new_event_loop()
    return asyncio.new_event_loop()


async def _exit(callback: bool = False) -> None:
    if callback:
        asyncio.get_running_loop().call_soon(sys.exit, 3)
        await asyncio.sleep(60)
    sys.exit(3)


async def _finish(how: str) -> None:
    """Perform the main task's last action, as ``how`` selects."""
    if how.startswith("by SIGINT"):
        await asyncio.sleep(60)
    elif how == "by sys.exit":
        sys.exit(3)
    elif how == "by sys.exit in another task":
        await asyncio.create_task(_exit())
    elif how == "by sys.exit in a callback":
        await _exit(callback=True)
    elif how == "by an exception":
        raise KeyError("the program itself")
    elif how == "by os._exit":
        os._exit(3)
    elif how == "after close":
        await redbolt.asyncio.close()
    elif how == "after close of all":
        redbolt.close()
    elif how == "by a cancellation":
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            task.uncancel()


def _run_forever(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None]) -> None:
    """Run the loop until it is interrupted, then cancel its tasks and close it."""
    # Raise KeyboardInterrupt only between callbacks. Inside asyncio's own code, it could leave a task that
    # never wakes up.
    loop.add_signal_handler(signal.SIGINT, signal.default_int_handler, signal.SIGINT, None)
    task = loop.create_task(work)
    try:
        loop.run_forever()
    finally:
        tasks = {task, *asyncio.all_tasks(loop)}
        for pending in tasks:
            pending.cancel()
        loop.run_until_complete(asyncio.wait(tasks))
        for pending in tasks:
            pending.cancelled() or pending.exception()
        loop.close()


def end(urls: list[str], engine_kind: str, loop_kind: str, how: str) -> None:
    """Hold a lock in one task, wait for it in another, and end the program."""

    async def hold() -> None:
        async with lock(urls, engine_kind):
            await asyncio.sleep(60)

    async def wait() -> None:
        await lock(urls, engine_kind).acquire()

    async def work() -> None:
        asyncio.get_running_loop().slow_callback_duration = 3600.0  # no slow-callback warnings
        tasks = [asyncio.create_task(hold())]
        waiting = lock(urls, engine_kind)
        while not await waiting.locked():
            await asyncio.sleep(0.001)
        tasks.append(asyncio.create_task(wait()))
        while not waiting._wait_queue.waiters:
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.01)
        _print_line("held")
        if how == "with tasks that are left":
            for task in tasks:
                task._log_destroy_pending = False  # type: ignore[attr-defined]
            abandoned_tasks.extend(tasks)
        else:
            await _finish(how)

    abandoned_tasks: list[Any] = []
    if how == "by SIGINT in run_forever":
        _run_forever(_new_loop(loop_kind), work())
    elif how == "with tasks that are left":
        loop = _new_loop(loop_kind)
        loop.run_until_complete(work())
        loop.close()
    else:
        with asyncio.Runner(loop_factory=lambda: _new_loop(loop_kind)) as runner:
            runner.run(work())


def fork(urls: list[str], engine_kind: str, loop_kind: str) -> dict[str, Any]:
    """Fork in a running loop that holds a lock, waits for one, and has an acquire in progress."""
    result: dict[str, Any] = {}

    def child(held: Any, out: int) -> None:
        report: dict[str, Any] = {"held": held.held}
        with redbolt.Lock(urls[0], "of the child", 10, engine=engine_kind) as sync:
            report["sync"] = sync.held

        async def use() -> None:
            async with lock(urls, engine_kind, "of the child's loop") as own:
                report["async"] = own.held
            report["refused"] = await lock(urls, engine_kind, "held").acquire(blocking=False)
            try:
                await held.release()
            except redbolt.LockNotOwned:
                report["release"] = "not owned"
            await redbolt.asyncio.close()

        def in_thread() -> None:
            with asyncio.Runner(loop_factory=lambda: _new_loop(loop_kind)) as runner:
                runner.run(use())

        thread = threading.Thread(target=in_thread)  # the inherited loop still counts as running here
        thread.start()
        thread.join(20)
        redbolt.close()  # does not affect the parent's connections
        os.write(out, json.dumps(report).encode())

    async def work() -> None:
        held = lock(urls, engine_kind, "held")
        assert await held.acquire()
        waiting = asyncio.create_task(lock(urls, engine_kind, "held").acquire())
        while not held._wait_queue.waiters:
            await asyncio.sleep(0.001)
        in_flight = asyncio.create_task(lock(urls, engine_kind, "in flight").acquire())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        read, write = os.pipe()
        pid = os.fork()
        if not pid:
            code = 1
            try:
                child(held, write)
                code = 0
            finally:
                os._exit(code)
        os.close(write)
        assert await in_flight
        status = await asyncio.to_thread(os.waitpid, pid, 0)
        result["child"] = json.loads(os.read(read, 65536) or b"{}")
        result["code"] = os.waitstatus_to_exitcode(status[1])
        assert held.held
        result["extended"] = await held.extend(20)
        await held.release()
        result["waiter"] = await asyncio.wait_for(waiting, 10)
        async with lock(urls, engine_kind, "afterwards") as later:
            result["later"] = later.held
        await redbolt.asyncio.close()

    with asyncio.Runner(loop_factory=lambda: _new_loop(loop_kind)) as runner:
        runner.run(work())
    return result


if __name__ == "__main__":
    main({"end": end, "fork": fork})
