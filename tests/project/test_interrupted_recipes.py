"""The recipes for a Celery worker that is killed, and for a Django view that is cancelled."""

import subprocess
import sys

import pytest

from tests.support.celery_worker import CeleryWorker
from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import block_with

pytestmark = pytest.mark.slow
TIMEOUT = 60 * SLACK
WORK = """
import os, signal, redis
from celery.signals import task_retry, task_success

shop = redis.Redis.from_url(app.conf.broker_url)
task_retry.connect(lambda request, **_: shop.sadd("retried", request.id), weak=False)
task_success.connect(lambda **_: shop.incr("succeeded"), weak=False)

def work():
    if shop.set("pid", os.getpid(), nx=True):
        signal.pause()
    shop.incr("finished")
"""
DOUBLE_CLICK = """
import asyncio, threading
import django.conf, django.core.asgi, django.urls

django.conf.settings.configure(ROOT_URLCONF=__name__)
urlpatterns = [django.urls.path("<int:order>", pay)]
app = django.core.asgi.get_asgi_application()
begun, may_end = threading.Event(), threading.Event()

def work():
    if not begun.is_set():
        begun.set()
        may_end.wait()

def click():
    requests, responses = asyncio.Queue(), asyncio.Queue()
    requests.put_nowait({"type": "http.request"})
    scope = {"type": "http", "method": "POST", "path": "/17", "headers": []}
    return asyncio.create_task(app(scope, requests.get, responses.put)), requests, responses

async def status():
    task, _, responses = click()
    await task
    return responses.get_nowait()["status"]

async def main():
    first, requests, _ = click()
    await asyncio.to_thread(begun.wait)
    requests.put_nowait({"type": "http.disconnect"})
    print(await status())
    may_end.set()
    await first
    print(await status())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("call", "name", "runs"),
    [("sync_account.delay(17)", "sync:17", b"3"), ("send_report.delay('monday')", "report:monday", b"1")],
    ids=["locked", "idempotent"],
)
def test_task_of_a_killed_celery_process_is_retried_and_completes(valkey, tmp_path, call, name, runs):
    recipe = block_with("docs/recipes.md", "task_acks_late").replace("redis://localhost:6379", valkey.url)
    recipe = recipe.replace("print(", "work(); print(").replace("retry_delay=10", "retry_delay=0.2")

    with CeleryWorker(tmp_path, recipe + WORK) as worker:
        worker.run(f"{call}; {call}; {call}")
        eventually(lambda: raw(valkey, "EXISTS", "pid"), TIMEOUT)
        worker.kill_child(int(raw(valkey, "GET", "pid")))
        raw(valkey, "PERSIST", name)  # the test decides when the killed process's lease ends
        eventually(lambda: raw(valkey, "SCARD", "retried") == 3, TIMEOUT)
        assert not raw(valkey, "EXISTS", "finished", "succeeded")

        raw(valkey, "PEXPIRE", name, 1)
        eventually(lambda: raw(valkey, "GET", "succeeded") == b"3", TIMEOUT)
    assert raw(valkey, "GET", "finished") == runs


def test_a_cancelled_django_view_keeps_the_lock_while_its_thread_works(valkey):
    recipe = block_with("docs/asyncio.md", "sync_to_async").replace("redis://localhost:6379", valkey.url)
    program = recipe.replace('print("charging", order)', "work()") + DOUBLE_CLICK

    assert subprocess.check_output([sys.executable, "-c", program], timeout=TIMEOUT).split() == [
        b"409",
        b"200",
    ]
