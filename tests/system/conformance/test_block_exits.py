"""Exits of overlapping ``with`` blocks, and of blocks in compiled code that has no Python frames."""

import _thread
import asyncio
import gc
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from contextvars import Context
from functools import partial
from itertools import chain
from operator import call, methodcaller

import pytest
import uvloop

from redbolt import LockNotOwned
from redbolt._locks.holders.blocks import release_block
from redbolt._locks.redis.operations import unconfirmed
from tests.support.clients import eventually
from tests.system.conformance.cases import block_rule
from tests.system.conformance.scenario import TIMEOUT

NO_ERROR = (None, None, None)


def context_manager(scenario, name):
    lock = scenario.lock(name)
    return lock if scenario.type.block is None else scenario.type.block(lock)


def is_shared(lock_type):
    return lock_type.holders != 1


def has_no_client(lock_type):
    """Exclude the compat lock, whose asyncio client is bound to the scenario's event loop."""
    return lock_type.name != "compat"


# ---- compiled callers ----


class FramelessCoroutine(chain):
    """A coroutine that awaits the result of each step. Like a Cython coroutine, it runs without a frame."""

    @classmethod
    def of(cls, *steps):
        return cls.from_iterable(map(methodcaller("__await__"), map(call, steps)))

    def __await__(self):
        return self

    def send(self, value):
        return next(self)

    def throw(self, error):
        raise error

    def close(self):
        pass


def without_frames(*steps):
    """Call the steps in a new thread that has no Python frame."""
    done = threading.Event()
    _thread.start_new_thread(deque, (map(call, [*steps, done.set]), 0))
    assert done.wait(TIMEOUT)


class FramelessBlock:
    """Simulates ``async with`` in a compiled coroutine. ``held`` records ``lock.held`` just before
    the exit.
    """

    def __init__(self, lock):
        self.lock, self.held = lock, None
        self.entered, self.may_leave = asyncio.Event(), asyncio.Event()
        self.steps = FramelessCoroutine.of(lock.__aenter__, self._body, partial(lock.__aexit__, *NO_ERROR))

    async def _body(self):
        self.entered.set()
        await self.may_leave.wait()
        self.held = self.lock.held

    async def begin(self):
        self._task = asyncio.ensure_future(self.steps)
        await asyncio.wait_for(self.entered.wait(), TIMEOUT)

    async def end(self):
        self.may_leave.set()
        await asyncio.wait_for(self._task, TIMEOUT)


@block_rule(applies_to=is_shared, callers=["tasks"])
def test_compiled_tasks_that_share_a_frame_each_release_their_own_lease(scenario):
    """On uvloop, all compiled tasks share their nearest Python frame: the one that runs the loop."""

    async def run_both_blocks(order):
        blocks = [FramelessBlock(scenario.reused_lock), FramelessBlock(scenario.reused_lock)]
        for block in blocks:
            await block.begin()
        for block in order(blocks):
            await block.end()
            assert block.held

    for order in (list, reversed):
        uvloop.run(run_both_blocks(order))
        assert scenario.is_free()


@block_rule(applies_to=is_shared, callers=["tasks"])
def test_compiled_task_exits_its_own_block_under_another_blocks_frame(scenario):
    first, second = FramelessBlock(scenario.reused_lock), FramelessBlock(scenario.reused_lock)

    async def rest():
        await second.begin()
        await first.end()
        await second.end()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(first.begin())
        runner.run(rest())
    assert first.held
    assert second.held
    assert scenario.is_free()


@block_rule("redis", is_shared, callers=["tasks"])
def test_destroyed_compiled_task_does_not_release_another_holders_block(scenario):
    lock = scenario.reused_lock

    async def run_both_blocks():
        first, second = FramelessBlock(lock), FramelessBlock(lock)
        await first.begin()
        await second.begin()
        # A garbage-collected coroutine runs ``__aexit__`` outside any task.
        closing = FramelessCoroutine.of(partial(lock.__aexit__, GeneratorExit, GeneratorExit(), None))
        asyncio.get_running_loop().call_soon(deque, closing, 0)
        await second.end()
        assert second.held
        assert not await asyncio.to_thread(scenario.is_free)
        await first.end()

    uvloop.run(run_both_blocks())
    assert scenario.is_free()


@block_rule(applies_to=is_shared, callers=["threads"])
def test_threads_that_share_a_frame_each_release_their_own_lease(scenario):
    def shared_frame():
        step = yield
        while True:
            step = yield step()

    lock, frame = scenario.reused_lock, shared_frame()
    next(frame)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        for order in (list, reversed):
            for thread in (first, second):
                thread.submit(frame.send, lock.__enter__).result(TIMEOUT)
            for thread in order([first, second]):
                assert thread.submit(lambda: lock.held).result(TIMEOUT)
                thread.submit(frame.send, partial(lock.__exit__, *NO_ERROR)).result(TIMEOUT)
                assert not thread.submit(lambda: lock.held).result(TIMEOUT)
            assert scenario.is_free()


@block_rule("moved blocks", is_shared, callers=["threads"])
def test_exiting_another_threads_block_keeps_the_exiting_threads_lease(scenario):
    def dependency():
        with scenario.reused_lock:
            yield

    steps = dependency()
    with ThreadPoolExecutor(1) as other, scenario.reused_lock:
        other.submit(next, steps).result(TIMEOUT)
        next(steps, None)
        assert scenario.reused_lock.held
        assert not other.submit(lambda: scenario.reused_lock.held).result(TIMEOUT)
    assert scenario.is_free()


@block_rule(callers=["threads"])
def test_with_block_works_in_a_thread_without_python_frames(scenario):
    free = []

    def record_is_free():
        with ThreadPoolExecutor(1) as other:
            free.append(other.submit(scenario.is_free).result(TIMEOUT))

    for _ in ("a new name", "one that was used"):
        block = context_manager(scenario, scenario.name)
        without_frames(block.__enter__, record_is_free, partial(block.__exit__, *NO_ERROR))
        assert scenario.is_free()
    assert free == [False, False]


@block_rule(applies_to=has_no_client, callers=["tasks"])
def test_with_block_works_in_a_task_without_python_frames(scenario):
    free = []

    async def record_is_free():
        free.append(await asyncio.to_thread(scenario.is_free))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for _ in ("a new name", "one that was used"):
            block = context_manager(scenario, scenario.name)
            steps = FramelessCoroutine.of(
                block.__aenter__, record_is_free, partial(block.__aexit__, *NO_ERROR)
            )
            without_frames(partial(runner.get_loop().run_until_complete, steps))
            assert scenario.is_free()
    assert free == [False, False]


# ---- blocks that end in another thread ----


def has_plain_exclusive_block(lock_type):
    has_blocks = lock_type.name not in ("compat", "PlainSemaphore")
    return has_blocks and not is_shared(lock_type) and lock_type.block is None


@block_rule(applies_to=has_plain_exclusive_block, callers=["threads"])
def test_next_request_of_a_pool_thread_is_refused_while_another_thread_ends_its_block(scenario, monkeypatch):
    lock, stack, seen = scenario.lock(scenario.name), ExitStack(), []

    def next_request():
        return lock.held, lock.acquire(blocking=False)

    def release_after_next_request(*arguments):
        if not seen:
            seen.append(pool.submit(Context().run, next_request).result(TIMEOUT))
        return release_block(*arguments)

    for module in ("_locks.redis.base.base", "_locks.sessions.lock_algorithms"):
        monkeypatch.setattr(f"redbolt.{module}.release_block", release_after_next_request)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(Context().run, stack.enter_context, lock).result(TIMEOUT)
        stack.close()
    assert seen == [(False, False)]
    assert scenario.is_free()


@block_rule(applies_to=has_plain_exclusive_block, callers=["threads"])
def test_next_request_of_a_pool_thread_cannot_use_the_lock_of_an_open_block(scenario):
    lock, stack = scenario.lock(scenario.name), ExitStack()

    def next_request():
        assert not lock.acquire(blocking=False)
        assert not lock.held
        assert not lock.left()
        with pytest.raises(LockNotOwned):
            lock.release()
        if hasattr(lock, "verify"):
            with pytest.raises(LockNotOwned):
                lock.verify(None)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(Context().run, stack.enter_context, lock).result(TIMEOUT)
        pool.submit(Context().run, next_request).result(TIMEOUT)
        assert not scenario.is_free()
        pool.submit(Context().run, stack.close).result(TIMEOUT)
    assert scenario.is_free()


# ---- overlapping blocks ----

WARM_UP_STEPS, MIN_STEPS, MAX_STEPS = 20, 40, 2000
MAX_GROWTH = 100  # objects


def is_checkpoint(step):
    return step == WARM_UP_STEPS or (step >= WARM_UP_STEPS + MIN_STEPS and step % WARM_UP_STEPS == 0)


def is_object_count_stable(counts, step):
    """Record the number of live objects, and return whether it is close to the number after the warm-up.

    The count first waits for unconfirmed releases, which keep their leases until the reply is read. A
    `RedLock` also keeps requests to a slow server for a while, so the caller retries: only a real leak stays
    high. It adds at least one object per step, which is twice the limit.
    """
    eventually(lambda: not unconfirmed._state.pending, TIMEOUT)
    gc.collect()
    counts.append(len(gc.get_objects()))
    return len(counts) > 1 and counts[-1] - counts[0] < min((step - WARM_UP_STEPS) / 2, MAX_GROWTH)


def lock_for_step(scenario, step):
    return context_manager(scenario, f"{scenario.name}:{step % 3}:")


@pytest.mark.parametrize("blocks", ["plain", "looked at", "ended in another context"])
@block_rule("flat memory", callers=["threads"])
def test_a_thread_that_locks_hand_over_hand_keeps_no_ended_blocks(scenario, blocks):
    counts, before = [], ExitStack()
    for step in range(MAX_STEPS):
        stack = ExitStack()
        entered = stack.enter_context(lock_for_step(scenario, step))
        if blocks == "looked at":
            assert getattr(entered, "lease", True)
        if blocks == "ended in another context":
            Context().run(before.close)
        else:
            before.close()
        assert getattr(entered, "held", True)
        before = stack
        if is_checkpoint(step) and is_object_count_stable(counts, step):
            break
    before.close()
    assert counts[-1] - counts[0] < MAX_GROWTH


@block_rule("flat memory", has_no_client, callers=["tasks"])
def test_a_task_that_locks_hand_over_hand_keeps_no_ended_blocks(scenario):
    async def walk():
        counts, before = [], AsyncExitStack()
        for step in range(MAX_STEPS):
            stack = AsyncExitStack()
            await stack.enter_async_context(lock_for_step(scenario, step))
            await before.aclose()
            before = stack
            if is_checkpoint(step) and await asyncio.to_thread(is_object_count_stable, counts, step):
                break
        await before.aclose()
        return counts[-1] - counts[0]

    assert asyncio.run(walk()) < MAX_GROWTH
