"""An async idempotent function runs to its end although its caller is cancelled, and so runs only once."""

import asyncio
import gc
import inspect
import signal
import subprocess
import sys
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial, wraps
from itertools import count

import anyio
import pytest

import redbolt
import redbolt.asyncio
from redbolt import ResultUnavailable
from tests.support.clients import raw
from tests.support.event_loops import run, run_loop_iterations

LEASE = 30  # also the time for which a failing test can ignore its cancellation


@pytest.fixture(params=["asyncio", "uvloop", "eager"])
def loop_kind(request):
    return request.param


@pytest.fixture
def idempotent(engine_kind, valkey):
    """Decorate a function under a name of its own."""
    numbers = count()

    def decorate(function):
        name = f"pay:{next(numbers)}"
        return redbolt.idempotent(valkey.url, name, engine=engine_kind, timeout=LEASE)(function)

    return decorate


def on_loop(test, moves_clock=False):
    """Run an async test on the loop that its argument ``loop_kind`` names, or on asyncio's."""

    @wraps(test)
    def call(**arguments):
        kind = arguments.get("loop_kind", "asyncio")

        async def main():
            if kind == "eager":
                asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
            try:
                await test(**arguments)
            finally:
                await redbolt.asyncio.close()

        run(main, "asyncio" if kind == "eager" else kind, limit=3 * LEASE if moves_clock else 10)

    return call


async def pass_time(seconds):
    """Move the clock of asyncio's loop. Leases use another clock, so they stay valid."""
    loop = asyncio.get_running_loop()
    time = loop.time
    loop.time = lambda: time() + seconds
    await run_loop_iterations(5)


class Provider:
    """A payment provider that answers when the test says so."""

    def __init__(self):
        self.charges = 0
        self.began = asyncio.Event()
        self.answered = asyncio.Event()

    async def charge(self):
        self.charges += 1
        self.began.set()
        await self.answered.wait()
        await asyncio.sleep(0)
        await anyio.lowlevel.checkpoint_if_cancelled()  # as httpx does
        return self.charges

    async def start(self, coroutine):
        """Return a task for a coroutine, once that has reached the provider."""
        task = asyncio.create_task(coroutine)
        await self.began.wait()
        return task

    async def answer_after(self, action):
        await self.began.wait()
        action()
        await run_loop_iterations(5)
        self.answered.set()


@pytest.fixture
def provider():
    return Provider()


# ---- the caller's cancellations. Each function checks that the caller sees its cancellation ----


async def cancel_task(pay, provider):
    task = asyncio.create_task(pay())
    await provider.answer_after(partial(task.cancel, "disconnected"))
    with pytest.raises(asyncio.CancelledError, match="disconnected"):
        await task


async def cancel_in_every_iteration(pay, provider):
    task = await provider.start(pay())
    provider.answered.set()
    while task.cancel():
        await asyncio.sleep(0)
    assert task.cancelled()


async def expire_two_timeouts(pay, provider):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as outer:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as inner:
                    canceller = asyncio.create_task(
                        provider.answer_after(lambda: (outer.reschedule(0), inner.reschedule(0)))
                    )
                    await pay()
    await canceller


async def fail_task_group(pay, provider):
    async def fail():
        await provider.began.wait()
        asyncio.get_running_loop().call_later(0.001, provider.answered.set)
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            await pay()
            pytest.fail("not cancelled")


async def cancel_anyio_scope(pay, provider):
    with anyio.CancelScope() as scope:
        canceller = asyncio.create_task(provider.answer_after(scope.cancel))
        await pay()
    assert scope.cancelled_caught
    await canceller


async def cancel_anyio_scope_around_gather(pay, provider):
    await cancel_anyio_scope(lambda: asyncio.gather(pay()), provider)


async def cancel_anyio_task_group(pay, provider):
    async with anyio.create_task_group() as group:
        group.start_soon(pay)
        canceller = asyncio.create_task(provider.answer_after(group.cancel_scope.cancel))
    await canceller


@pytest.mark.parametrize(
    "cancel",
    [
        cancel_task,
        cancel_in_every_iteration,
        expire_two_timeouts,
        fail_task_group,
        cancel_anyio_scope,
        cancel_anyio_scope_around_gather,
        cancel_anyio_task_group,
    ],
)
@on_loop
async def test_cancelled_caller_stores_the_result(idempotent, provider, loop_kind, cancel):
    pay = idempotent(provider.charge)
    await cancel(pay, provider)

    assert asyncio.current_task().cancelling() == 0
    assert await pay() == 1


@on_loop
async def test_cancellation_is_postponed_without_anyio(idempotent, provider, monkeypatch):
    monkeypatch.delitem(sys.modules, "anyio")
    pay = idempotent(provider.charge)
    await cancel_task(pay, provider)
    assert await pay() == 1


def test_end_of_the_loop_waits_for_the_function(idempotent, provider):
    pay = idempotent(provider.charge)

    async def main():
        task = await provider.start(pay())
        asyncio.get_running_loop().call_later(0.01, provider.answered.set)
        return task

    assert asyncio.run(main()).cancelled()
    assert asyncio.run(pay()) == 1


def test_ctrl_c_waits_for_the_function(idempotent, provider):
    pay = idempotent(provider.charge)

    async def main():
        async with asyncio.TaskGroup() as group:
            group.create_task(pay())
            await provider.began.wait()
            asyncio.get_running_loop().call_later(0.01, provider.answered.set)
            signal.raise_signal(signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGINT, before)
    assert asyncio.run(pay()) == 1


@on_loop
async def test_waiting_caller_is_cancelled_at_once(idempotent, provider):
    pay = idempotent(provider.charge)
    first = await provider.start(pay())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(pay(), 0.01)

    provider.answered.set()
    assert await first == 1


@pytest.mark.parametrize("decorator", [redbolt.locked, partial(redbolt.once, every="24h")])
@on_loop
async def test_other_decorators_are_cancelled_at_once(valkey, provider, decorator):
    job = decorator(valkey.url, "report")(provider.charge)
    task = await provider.start(job())
    task.cancel()
    await asyncio.wait([task])

    provider.answered.set()
    assert await job() == 2


@pytest.mark.parametrize(
    ("error", "expected"), [(KeyError, asyncio.CancelledError), (SystemExit(1), SystemExit)]
)
@on_loop
async def test_function_that_fails_after_a_cancellation_runs_again(idempotent, provider, error, expected):
    @idempotent
    async def pay():
        if await provider.charge() == 1:
            raise error
        return "paid"

    async def caller():
        with pytest.raises(expected):
            await pay()

    task = asyncio.create_task(caller())
    await provider.answer_after(task.cancel)
    await task
    assert await pay() == "paid"


# ---- the function's own cancellations ----


async def hang():
    await asyncio.sleep(5 * LEASE)


async def fail():
    await asyncio.sleep(0)
    raise KeyError


async def own_timeout():
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(hang(), 0.001)


async def own_timeout_around_bare_yields():
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run_loop_iterations(10**9), 0.001)


async def own_task_group():
    with pytest.RaisesGroup(KeyError):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            await hang()


async def own_anyio_timeout():
    with pytest.raises(TimeoutError), anyio.fail_after(0.001):
        await hang()


async def own_anyio_scope_cancelled_from_outside():
    with anyio.CancelScope() as scope:
        asyncio.get_running_loop().call_soon(scope.cancel, context=Context())
        await hang()


async def own_anyio_scope_cancelled_after_a_completed_wait():
    """anyio promises that such a wait returns its value."""
    future = asyncio.Future()
    received = None
    with anyio.CancelScope() as scope:
        future.get_loop().call_soon(lambda: (future.set_result("item"), scope.cancel()))
        received = await future
    assert received == "item"


@pytest.mark.parametrize(
    "body",
    [
        own_timeout,
        own_timeout_around_bare_yields,
        own_task_group,
        own_anyio_timeout,
        own_anyio_scope_cancelled_from_outside,
        own_anyio_scope_cancelled_after_a_completed_wait,
    ],
)
@on_loop
async def test_own_cancellations_work_while_the_caller_is_cancelled(idempotent, provider, loop_kind, body):
    @idempotent
    async def pay():
        await body()
        await provider.charge()
        await body()
        return asyncio.current_task().cancelling()

    await cancel_task(pay, provider)
    assert await pay() == 0


def lock_that_cancels_its_task(valkey, engine_kind, is_coroutine):
    """Return a lock whose ``on_lost`` cancels the current task."""
    task = asyncio.current_task()

    async def cancel_later(lease, reason):
        task.cancel()

    on_lost = cancel_later if is_coroutine else lambda lease, reason: task.cancel()
    return redbolt.asyncio.Lock(
        valkey.url, "account", engine=engine_kind, thread_local=False, on_lost=on_lost
    )


async def lose(lock, valkey):
    raw(valkey, "DEL", "account")
    await asyncio.create_task(lock.owned(), context=Context())  # outside the function, like a renewal


@pytest.mark.parametrize("is_coroutine", [False, True])
@on_loop
async def test_loss_of_its_own_lock_cancels_the_function(idempotent, valkey, engine_kind, is_coroutine):
    @idempotent
    async def pay():
        lock = lock_that_cancels_its_task(valkey, engine_kind, is_coroutine)
        await lock.acquire()
        with pytest.raises(asyncio.CancelledError):
            await lose(lock, valkey)
            await asyncio.wait_for(hang(), 5)
        asyncio.current_task().uncancel()
        return "stopped"

    assert await pay() == "stopped"


@on_loop
async def test_loss_of_the_callers_lock_waits_for_the_function(idempotent, valkey, engine_kind):
    lock = lock_that_cancels_its_task(valkey, engine_kind, is_coroutine=False)

    @idempotent
    async def pay():
        await lose(lock, valkey)
        await lock.lost.wait()
        await run_loop_iterations(5)
        return "paid"

    await lock.acquire()
    with pytest.raises(asyncio.CancelledError):
        await pay()
        await hang()
    asyncio.current_task().uncancel()
    assert await pay() == "paid"


@on_loop
async def test_timeout_of_an_outer_function_waits_for_the_inner_one(idempotent, provider, loop_kind):
    inner = idempotent(provider.charge)

    @idempotent
    async def outer():
        await expire_two_timeouts(inner, provider)
        return "timed out"

    assert await outer() == "timed out"
    assert await inner() == 1


@on_loop
async def test_function_shares_the_task_context_and_locks_of_its_caller(idempotent, valkey, loop_kind):
    user = ContextVar("user")
    caller = asyncio.current_task()

    @idempotent
    async def pay():
        user.set("ada")
        async with redbolt.asyncio.ReentrantLock(valkey.url, "account", blocking=False):
            return asyncio.current_task() is caller

    async with redbolt.asyncio.ReentrantLock(valkey.url, "account"):
        assert await pay()
    assert user.get() == "ada"


@on_loop
async def test_function_may_return_a_future(idempotent, provider):
    pay = idempotent(inspect.markcoroutinefunction(lambda: asyncio.create_task(provider.charge())))
    await cancel_task(pay, provider)
    assert await pay() == 1


# ---- functions that do not end ----


on_moved_loop = partial(on_loop, moves_clock=True)


async def assert_result_is_unknown(pay):
    with pytest.raises(ResultUnavailable, match="unknown, because the function ended with CancelledError"):
        await pay()


@on_moved_loop
async def test_hung_function_is_cancelled_one_lease_after_the_first_cancellation(idempotent, provider):
    async def caller():
        with pytest.raises(asyncio.CancelledError):
            await pay()
        return asyncio.current_task().cancelling()

    pay = idempotent(provider.charge)
    task = await provider.start(caller())
    for _ in range(2):
        await pass_time(0.6 * LEASE)
        assert task.cancelling() == 0  # nothing has reached the function
        task.cancel()

    await pass_time(0.6 * LEASE)
    assert await task == 2
    await assert_result_is_unknown(pay)


async def call_with_asyncio_timeout(pay):
    await asyncio.wait_for(pay(), 20)


async def call_with_anyio_timeout(pay):
    with anyio.fail_after(20):
        await pay()


@pytest.mark.parametrize("call", [call_with_asyncio_timeout, call_with_anyio_timeout])
@on_moved_loop
async def test_timeout_around_a_hung_function_raises_timeout_error(idempotent, provider, call):
    pay = idempotent(provider.charge)
    task = await provider.start(call(pay))
    await pass_time(20)
    await pass_time(LEASE)
    with pytest.raises(TimeoutError):
        await task
    await assert_result_is_unknown(pay)


@on_moved_loop
async def test_cleanup_that_hangs_after_the_grace_period_can_be_cancelled(idempotent, provider):
    @idempotent
    async def pay():
        try:
            await provider.charge()
        finally:
            await hang()

    task = await provider.start(pay())
    task.cancel()
    await pass_time(LEASE)
    task.cancel()
    await asyncio.wait([task], timeout=10)
    assert task.cancelled()
    await assert_result_is_unknown(pay)


@on_moved_loop
async def test_grace_period_ends_with_the_function(idempotent, provider):
    async def caller():
        with suppress(asyncio.CancelledError):
            await pay()
        has_ended.set()
        await hang()

    has_ended = asyncio.Event()
    pay = idempotent(provider.charge)
    task = asyncio.create_task(caller())
    await provider.answer_after(task.cancel)
    await has_ended.wait()
    await pass_time(LEASE)
    assert task.cancel()
    await asyncio.wait([task])


@on_loop
async def test_cancellation_is_not_postponed_once_the_lease_has_ended(valkey, provider):
    loop = asyncio.get_running_loop()
    is_lost = asyncio.Event()
    decorator = redbolt.idempotent(
        valkey.url, "pay", max_hold=0.05, on_lost=lambda *_: loop.call_soon_threadsafe(is_lost.set)
    )
    task = await provider.start(decorator(provider.charge)())
    await is_lost.wait()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@on_loop
async def test_cancelled_caller_logs_that_no_result_was_stored(idempotent, provider, valkey, caplog):
    task = await provider.start(idempotent(provider.charge)())
    raw(valkey, "RPUSH", "redbolt_result:{pay:0}", "other data")
    await provider.answer_after(task.cancel)
    await asyncio.wait([task])

    assert task.cancelled()
    assert "has run, but its result may not be stored" in caplog.text


@pytest.mark.heavy
def test_task_of_a_closed_loop_is_collected_without_errors(idempotent, provider, monkeypatch):
    unraisable = []
    monkeypatch.setattr(sys, "unraisablehook", lambda info: unraisable.append(info.exc_value))
    began = provider.began

    @idempotent
    async def pay():
        try:
            began.set()
            await hang()
        finally:
            began.clear()

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # "Task was destroyed but it is pending"
    loop.run_until_complete(provider.start(pay()))
    loop.close()
    gc.collect()
    assert not began.is_set()
    assert not unraisable


@pytest.mark.heavy
def test_sync_function_does_not_import_the_shield(valkey):
    program = f"""import sys, redbolt
redbolt.idempotent({valkey.url!r}, "pay")(lambda: 1)()
print([name for name in ("anyio", "redbolt._services.idempotent.cancellation") if name in sys.modules])
"""
    assert subprocess.check_output([sys.executable, "-c", program]).strip() == b"[]"
