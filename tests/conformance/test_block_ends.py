"""Blocks that overlap, and blocks of compiled callers, which have no Python frames."""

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
from redbolt._holders.blocks import release_block
from redbolt._operations import unconfirmed
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT
from tests.support.clients import eventually

NO_ERROR = (None, None, None)


def manager(scene, name):
    lock = scene.lock(name)
    return lock if scene.type.block is None else scene.type.block(lock)


def is_shared(lock_type):
    return lock_type.holders != 1


def has_no_client(lock_type):
    """The asyncio client of a compat lock belongs to the scene's loop."""
    return lock_type.name != "compat"


# ---- compiled callers ----


class Compiled(chain):
    """A coroutine that awaits the result of each step. As one from Cython, it runs without a frame."""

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
    assert done.wait(LIMIT)


class Stay:
    """A block of a compiled coroutine. ``held`` is what its lock says just before the end."""

    def __init__(self, lock):
        self.lock, self.held = lock, None
        self.entered, self.may_leave = asyncio.Event(), asyncio.Event()
        self.steps = Compiled.of(lock.__aenter__, self._body, partial(lock.__aexit__, *NO_ERROR))

    async def _body(self):
        self.entered.set()
        await self.may_leave.wait()
        self.held = self.lock.held

    async def begin(self):
        self._task = asyncio.ensure_future(self.steps)
        await asyncio.wait_for(self.entered.wait(), LIMIT)

    async def end(self):
        self.may_leave.set()
        await asyncio.wait_for(self._task, LIMIT)


@rule(fits=is_shared, callers=["tasks"])
def test_compiled_tasks_end_their_own_blocks(scene):
    """On uvloop, the nearest frame of all of them is the one that runs the loop."""

    async def both(order):
        stays = [Stay(scene.kept_lock), Stay(scene.kept_lock)]
        for stay in stays:
            await stay.begin()
        for stay in order(stays):
            await stay.end()
            assert stay.held

    for order in (list, reversed):
        uvloop.run(both(order))
        assert scene.is_free()


@rule(fits=is_shared, callers=["tasks"])
def test_a_compiled_task_ends_its_own_block_under_the_frame_of_another(scene):
    first, second = Stay(scene.kept_lock), Stay(scene.kept_lock)

    async def rest():
        await second.begin()
        await first.end()
        await second.end()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(first.begin())
        runner.run(rest())
    assert first.held
    assert second.held
    assert scene.is_free()


@rule("redis", is_shared, callers=["tasks"])
def test_a_compiled_task_that_is_destroyed_leaves_the_block_of_another_alone(scene):
    lock = scene.kept_lock

    async def both():
        first, second = Stay(lock), Stay(lock)
        await first.begin()
        await second.begin()
        # A coroutine that is collected runs the end of its block outside of any task.
        closing = Compiled.of(partial(lock.__aexit__, GeneratorExit, GeneratorExit(), None))
        asyncio.get_running_loop().call_soon(deque, closing, 0)
        await second.end()
        assert second.held
        assert not await asyncio.to_thread(scene.is_free)
        await first.end()

    uvloop.run(both())
    assert scene.is_free()


@rule(fits=is_shared, callers=["threads"])
def test_threads_that_share_a_frame_end_their_own_blocks(scene):
    def shared_frame():
        step = yield
        while True:
            step = yield step()

    lock, frame = scene.kept_lock, shared_frame()
    next(frame)
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        for order in (list, reversed):
            for thread in (first, second):
                thread.submit(frame.send, lock.__enter__).result(LIMIT)
            for thread in order([first, second]):
                assert thread.submit(lambda: lock.held).result(LIMIT)
                thread.submit(frame.send, partial(lock.__exit__, *NO_ERROR)).result(LIMIT)
                assert not thread.submit(lambda: lock.held).result(LIMIT)
            assert scene.is_free()


@rule("moved blocks", is_shared, callers=["threads"])
def test_a_moved_block_ends_in_a_thread_that_has_its_own(scene):
    def dependency():
        with scene.kept_lock:
            yield

    steps = dependency()
    with ThreadPoolExecutor(1) as other, scene.kept_lock:
        other.submit(next, steps).result(LIMIT)
        next(steps, None)
        assert scene.kept_lock.held
        assert not other.submit(lambda: scene.kept_lock.held).result(LIMIT)
    assert scene.is_free()


@rule(callers=["threads"])
def test_a_thread_needs_no_frame(scene):
    free = []

    def look():
        with ThreadPoolExecutor(1) as other:
            free.append(other.submit(scene.is_free).result(LIMIT))

    for _ in ("a new name", "one that was used"):
        block = manager(scene, scene.name)
        without_frames(block.__enter__, look, partial(block.__exit__, *NO_ERROR))
        assert scene.is_free()
    assert free == [False, False]


@rule(fits=has_no_client, callers=["tasks"])
def test_a_task_needs_no_frame(scene):
    free = []

    async def look():
        free.append(await asyncio.to_thread(scene.is_free))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for _ in ("a new name", "one that was used"):
            block = manager(scene, scene.name)
            steps = Compiled.of(block.__aenter__, look, partial(block.__aexit__, *NO_ERROR))
            without_frames(partial(runner.get_loop().run_until_complete, steps))
            assert scene.is_free()
    assert free == [False, False]


# ---- blocks that end in another thread ----


def has_plain_exclusive_block(lock_type):
    has_blocks = lock_type.name not in ("compat", "PlainSemaphore")
    return has_blocks and not is_shared(lock_type) and lock_type.block is None


@rule(fits=has_plain_exclusive_block, callers=["threads"])
def test_next_request_of_a_pool_thread_is_refused_while_another_thread_ends_its_block(scene, monkeypatch):
    lock, stack, seen = scene.lock(scene.name), ExitStack(), []

    def next_request():
        return lock.held, lock.acquire(blocking=False)

    def release_after_next_request(*arguments):
        if not seen:
            seen.append(pool.submit(Context().run, next_request).result(LIMIT))
        return release_block(*arguments)

    for module in ("_lock.base", "_sessions.lock_algorithms"):
        monkeypatch.setattr(f"redbolt.{module}.release_block", release_after_next_request)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(Context().run, stack.enter_context, lock).result(LIMIT)
        stack.close()
    assert seen == [(False, False)]
    assert scene.is_free()


@rule(fits=has_plain_exclusive_block, callers=["threads"])
def test_next_request_of_a_pool_thread_cannot_use_the_lock_of_an_open_block(scene):
    lock, stack = scene.lock(scene.name), ExitStack()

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
        pool.submit(Context().run, stack.enter_context, lock).result(LIMIT)
        pool.submit(Context().run, next_request).result(LIMIT)
        assert not scene.is_free()
        pool.submit(Context().run, stack.close).result(LIMIT)
    assert scene.is_free()


# ---- overlapping blocks ----

WARM, STEPS, MOST_STEPS = 50, 200, 2000


def is_counted(step):
    return step == WARM or (step >= WARM + STEPS and step % WARM == 0)


def is_flat(counts):
    """Count the objects, and say whether they are about as many as after the warm-up.

    An unconfirmed release keeps its lease until its reply is read, so the count waits for that. The requests
    that a `RedLock` keeps for a slow server go away too, so the caller looks again. A leak only grows.
    """
    eventually(lambda: not unconfirmed._state.pending, LIMIT)
    gc.collect()
    counts.append(len(gc.get_objects()))
    return len(counts) > 1 and counts[-1] - counts[0] < STEPS / 2


def record(scene, step):
    return manager(scene, f"{scene.name}:{step % 3}:")


@pytest.mark.parametrize("blocks", ["plain", "looked at", "ended in another context"])
@rule("flat memory", callers=["threads"])
def test_a_thread_that_locks_hand_over_hand_keeps_no_ended_blocks(scene, blocks):
    counts, before = [], ExitStack()
    for step in range(MOST_STEPS):
        stack = ExitStack()
        entered = stack.enter_context(record(scene, step))
        if blocks == "looked at":
            assert getattr(entered, "lease", True)
        if blocks == "ended in another context":
            Context().run(before.close)
        else:
            before.close()
        assert getattr(entered, "held", True)
        before = stack
        if is_counted(step) and is_flat(counts):
            break
    before.close()
    assert counts[-1] - counts[0] < STEPS / 2


@rule("flat memory", has_no_client, callers=["tasks"])
def test_a_task_that_locks_hand_over_hand_keeps_no_ended_blocks(scene):
    async def walk():
        counts, before = [], AsyncExitStack()
        for step in range(MOST_STEPS):
            stack = AsyncExitStack()
            await stack.enter_async_context(record(scene, step))
            await before.aclose()
            before = stack
            if is_counted(step) and await asyncio.to_thread(is_flat, counts):
                break
        await before.aclose()
        return counts[-1] - counts[0]

    assert asyncio.run(walk()) < STEPS / 2
