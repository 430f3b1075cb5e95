"""The recipe for a Celery task that is locked from the moment it is queued, with a real worker."""

import pytest

from tests.support.celery_worker import CeleryWorker
from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import ROOT

pytestmark = pytest.mark.slow
TIMEOUT = 60 * SLACK
TASK_CODE = """
import os
from celery.signals import task_retry, task_success

task_retry.connect(lambda **_: client.incr("retried"), weak=False)
task_success.connect(lambda **_: client.incr("succeeded"), weak=False)

def work():
    client.rpush("runs", os.getpid())
    while not (order := client.blpop("orders", 1)):
        pass
    if order[1] == b"fail":
        raise OSError
"""
FAILED_DELAY = """
from unittest import mock
import pytest
with mock.patch.object(export, "delay", side_effect=OSError), pytest.raises(OSError):
    queue_export(17)
"""
CONCURRENT_ENQUEUES = """
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor(10) as threads:
    assert sum(threads.map(queue_export, [17] * 10)) == 1
"""
FAILS_ONCE = """
def fail_once(reply, **options):
    if client.incr("replies") == 1:
        client.delete(*client.keys("exported:*"), "none")  # as if the command had not arrived
        raise redis.{error}
    return reply

client.set_response_callback("{command}", fail_once)
"""


def recipe_worker(valkey, folder, addition=""):
    recipe = (ROOT / "examples/celery_export.py").read_text()
    recipe = recipe.replace('os.environ["SHOP_REDIS"]', repr(valkey.url))
    recipe = recipe.replace('print("exporting", account)', "work()")
    return CeleryWorker(folder, recipe.replace("retry_delay=10", "retry_delay=0.2") + TASK_CODE + addition)


@pytest.fixture
def worker(valkey, tmp_path):
    return recipe_worker(valkey, tmp_path)


def finish(valkey, *orders, deliveries=1):
    """Tell each run how to end, wait until the deliveries succeed, and return the number of runs."""
    raw(valkey, "RPUSH", "orders", *orders)
    eventually(lambda: raw(valkey, "GET", "succeeded") == b"%d" % deliveries, TIMEOUT)
    assert not raw(valkey, "EXISTS", "export:17")
    return raw(valkey, "LLEN", "runs")


def test_failed_enqueue_frees_the_lock_and_a_failed_run_is_retried(valkey, worker):
    worker.run(FAILED_DELAY + CONCURRENT_ENQUEUES)
    with worker:
        assert finish(valkey, "fail", "end") == 2


def test_duplicate_task_delivery_does_not_run_twice(valkey, worker):
    worker.run(CONCURRENT_ENQUEUES + "export.delay(17, client.get('export:17').decode())")
    with worker:
        eventually(lambda: raw(valkey, "EXISTS", "runs", "retried") == 2, TIMEOUT)
        assert finish(valkey, "end", deliveries=2) == 1


def test_the_task_of_a_killed_process_runs_when_its_lease_has_ended(valkey, worker):
    worker.run(CONCURRENT_ENQUEUES)
    with worker:
        worker.kill_child(int(eventually(lambda: raw(valkey, "LINDEX", "runs", 0), TIMEOUT)))
        raw(valkey, "PERSIST", "export:17")
        eventually(lambda: raw(valkey, "EXISTS", "retried"), TIMEOUT)
        assert raw(valkey, "LLEN", "runs") == 1

        raw(valkey, "PEXPIRE", "export:17", 1)
        assert finish(valkey, "end") == 2


@pytest.mark.parametrize("command", ["EXISTS", "SET"])
@pytest.mark.parametrize("error", ["ConnectionError", "TimeoutError", "ReadOnlyError"])
def test_task_is_retried_after_an_error_from_the_recipes_redis_client(valkey, tmp_path, command, error):
    worker = recipe_worker(valkey, tmp_path, FAILS_ONCE.format(command=command, error=error))
    worker.run(CONCURRENT_ENQUEUES)
    runs = 1 if command == "EXISTS" else 2  # work that was not recorded is repeated
    with worker:
        assert finish(valkey, *["end"] * runs) == runs
        # Celery queues the retry before it sends the signal, so another process may finish first.
        eventually(lambda: raw(valkey, "EXISTS", "retried"), TIMEOUT)
    assert raw(valkey, "GET", "retried") == b"1"
