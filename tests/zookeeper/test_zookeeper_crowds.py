"""The threads of a process do not grow with the tasks that call."""

import asyncio
from functools import partial

import pytest

import redbolt.zookeeper
from redbolt.asyncio.zookeeper import Lock
from tests.support.many_tasks import ManyTasks

pytestmark = pytest.mark.peers
MOST_THREADS = 38  # the workers, the heartbeat, and those of kazoo


@pytest.fixture
def make_lock(zookeepers):
    yield partial(Lock, zookeepers.url)
    redbolt.zookeeper.close()


def test_tasks_on_one_name(make_lock):
    crowd = ManyTasks()
    fences = asyncio.run(crowd.pass_through(make_lock, ["crowded"] * 100))
    assert fences == sorted(set(fences))
    assert crowd.threads <= MOST_THREADS


def test_tasks_that_wait_for_held_locks(make_lock):
    crowd = ManyTasks()
    assert asyncio.run(crowd.wait_for_held(make_lock, [f"crowded{number}" for number in range(100)])) == 50
    assert crowd.threads <= MOST_THREADS
