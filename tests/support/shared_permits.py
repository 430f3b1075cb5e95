"""Tests of a semaphore with ``thread_local=False`` that apply to every backend.

A module that imports them provides these fixtures:

- ``callers``, whose ``new()`` returns a thread, or a task with an event loop of its own;
- ``semaphore``, which has `PERMITS` permits;
- ``start_of_release``, for `paused_at`: where a release has chosen its permit, but has not changed it;
- ``start_of_block``, likewise: where a ``with`` statement has its permit, but has not opened its block.
"""

from __future__ import annotations

import os
import threading
import warnings
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial

import pytest

from redbolt import LockNotOwned
from redbolt._locks.holders import permits as permit_choice

from .clients import SLACK

PERMITS = 4
WAIT = 30 * SLACK


@contextmanager
def paused_at(owner, name, start):
    """Run ``start()``, which returns a future. During the block, it pauses before it calls ``owner.name``."""
    original, reached, resume = getattr(owner, name), threading.Event(), threading.Event()

    def pausing(*arguments):
        if not reached.is_set():
            reached.set()
            assert resume.wait(WAIT)
        return original(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, pausing)
        future = start()
        try:
            assert reached.wait(WAIT)
            yield future
        finally:
            resume.set()
        future.result(WAIT)


def block_calls(semaphore):
    """Return two functions, which enter and exit a ``with`` block."""
    if hasattr(semaphore, "guard"):
        tasks = AsyncExitStack()
        return partial(tasks.enter_async_context, semaphore), tasks.aclose
    threads = ExitStack()
    return partial(threads.enter_context, semaphore), threads.close


def assert_all_released(caller, semaphore):
    assert caller.do(semaphore.available) == PERMITS
    with pytest.raises(LockNotOwned):
        caller.do(semaphore.release)
    assert not permit_choice._reserved


def test_simultaneous_releases_free_different_permits(callers, semaphore, start_of_release):
    producer, slow, fast = callers.new(), callers.new(), callers.new()
    assert all(producer.do(semaphore.acquire) for _ in range(2))

    with paused_at(*start_of_release, partial(slow.start, semaphore.release)):
        fast.do(semaphore.release)
        assert fast.do(semaphore.available) == PERMITS - 1
        with pytest.raises(LockNotOwned):
            fast.do(semaphore.release)
    assert_all_released(fast, semaphore)


def test_release_leaves_the_permit_of_another_callers_block_alone(callers, semaphore):
    holder, producer, worker = callers.new(), callers.new(), callers.new()
    enter, leave = block_calls(semaphore)
    holder.do(enter)
    assert producer.do(semaphore.acquire)

    worker.do(semaphore.release)
    with pytest.raises(LockNotOwned):
        worker.do(semaphore.release)
    assert holder.do(semaphore.owned)
    holder.do(leave)
    assert_all_released(worker, semaphore)


def test_release_leaves_the_permit_of_an_exiting_block_alone(callers, semaphore, start_of_release):
    holder, producer, worker = callers.new(), callers.new(), callers.new()
    enter, leave = block_calls(semaphore)
    holder.do(enter)
    assert producer.do(semaphore.acquire)

    with paused_at(*start_of_release, partial(holder.start, leave)):
        worker.do(semaphore.release)
    assert_all_released(worker, semaphore)


def test_release_leaves_the_permit_of_an_opening_block_alone(callers, semaphore, start_of_block):
    holder, producer, worker = callers.new(), callers.new(), callers.new()
    enter, leave = block_calls(semaphore)

    with paused_at(*start_of_block, partial(holder.start, enter)):
        assert producer.do(semaphore.acquire)
        worker.do(semaphore.release)
    assert holder.do(semaphore.owned)
    holder.do(leave)
    assert_all_released(worker, semaphore)


def test_blocks_free_their_own_permits_in_any_order_and_from_any_caller(callers, semaphore):
    first, second, other = callers.new(), callers.new(), callers.new()
    blocks = [block_calls(semaphore) for _ in range(2)]
    first.do(blocks[0][0])
    second.do(blocks[1][0])

    other.do(blocks[0][1])
    assert second.do(semaphore.owned)
    second.do(blocks[1][1])
    assert_all_released(other, semaphore)


def test_block_whose_body_released_its_permit_frees_no_other_permit(callers, semaphore):
    holder, producer = callers.new(), callers.new()
    enter, leave = block_calls(semaphore)
    assert producer.do(semaphore.acquire)
    holder.do(enter)
    holder.do(semaphore.release)

    with pytest.raises(LockNotOwned):
        holder.do(leave)
    producer.do(semaphore.release)
    assert_all_released(producer, semaphore)


def test_block_does_not_free_a_further_permit_that_its_body_acquired(callers, semaphore):
    holder, worker = callers.new(), callers.new()
    enter, leave = block_calls(semaphore)
    holder.do(enter)
    assert holder.do(semaphore.acquire)
    holder.do(leave)

    worker.do(semaphore.release)
    assert_all_released(worker, semaphore)


def check_forked_child_releases_only_its_own_permits(semaphore):
    """Fork while the parent has two permits, and another thread has the mutex."""

    def child():
        assert semaphore.acquire()
        worker = threading.Thread(target=semaphore.release)
        worker.start()
        worker.join(WAIT)
        assert semaphore.available() == PERMITS - 2
        with pytest.raises(LockNotOwned):
            semaphore.release()

    def hold_mutex():
        with permit_choice.permits_mutex():
            is_taken.set()
            has_forked.wait(WAIT)

    assert all(semaphore.acquire() for _ in range(2))
    is_taken, has_forked = threading.Event(), threading.Event()
    holder = threading.Thread(target=hold_mutex)
    holder.start()
    assert is_taken.wait(WAIT)
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
    if pid == 0:
        status = 1
        try:
            child()
            status = 0
        finally:
            os._exit(status)
    has_forked.set()
    holder.join()

    assert os.waitpid(pid, 0)[1] == 0
    for _ in range(2):
        semaphore.release()
    assert semaphore.available() == PERMITS
