"""The number of threads does not grow with the number of calling tasks."""

import asyncio
from functools import partial

import pytest

import redbolt.zookeeper
from redbolt.asyncio.zookeeper import Lock
from tests.support.many_tasks import ManyTasks

pytestmark = pytest.mark.peers
MAX_THREADS = 38  # the worker threads, the heartbeat thread and kazoo's threads


@pytest.fixture
def make_lock(zookeepers):
    yield partial(Lock, zookeepers.url)
    redbolt.zookeeper.close()


def test_tasks_on_one_lock_get_increasing_fences_and_use_few_threads(make_lock):
    callers = ManyTasks()
    fences = asyncio.run(callers.pass_through(make_lock, ["crowded"] * 100))
    assert fences == sorted(set(fences))
    assert callers.threads <= MAX_THREADS


def test_tasks_that_wait_for_held_locks_use_few_threads(make_lock):
    callers = ManyTasks()
    assert asyncio.run(callers.wait_for_held(make_lock, [f"crowded{number}" for number in range(100)])) == 50
    assert callers.threads <= MAX_THREADS
