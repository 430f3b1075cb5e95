"""celery-redbeat: a scheduler holds a lock while it sends tasks, and a standby takes over when it stops."""

# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from time import monotonic, sleep

import pytest
from celery import Celery
from celery.beat import Service
from redbeat import RedBeatScheduler
from redis import Redis

LOCK_TIMEOUT = 30
LOCK = "redbeat::lock"

Start = Callable[[], tuple[Service, Future]]


@pytest.fixture
def start(url: str) -> Iterator[Start]:
    """A function that starts a beat service in a thread. All services stop with the test."""
    Redis.from_url(url).flushall()
    with ThreadPoolExecutor() as threads, ExitStack() as services:

        def start() -> tuple[Service, Future]:
            app = Celery(broker=url, set_as_current=False)
            app.conf.redbeat_redis_url = url
            app.conf.redbeat_lock_timeout = LOCK_TIMEOUT
            app.conf.beat_schedule = {"greeting": {"task": "greet", "schedule": 0.1}}
            service = Service(app, max_interval=0.05, scheduler_cls=RedBeatScheduler)
            services.callback(service.stop)
            return service, threads.submit(service.start)

        yield start


def wait_for(condition: Callable[[], object], running: Future) -> None:
    """Wait until the condition is true. Raises the beat service's error if it fails first."""
    deadline = monotonic() + 20
    while not condition():
        if running.done():
            running.result()
        assert monotonic() < deadline
        sleep(0.01)


def test_due_tasks_are_sent_while_the_lock_is_extended(start: Start, url: str) -> None:
    client = Redis.from_url(url)
    service, running = start()
    wait_for(lambda: client.llen("celery") >= 5, running)
    # Each tick resets the lock's TTL to the full timeout, instead of adding to it.
    assert LOCK_TIMEOUT / 2 < client.ttl(LOCK) <= LOCK_TIMEOUT
    service.stop(wait=True)
    running.result(20)
    assert not client.exists(LOCK)


def test_the_second_scheduler_takes_over_when_the_first_ends(start: Start, url: str) -> None:
    client = Redis.from_url(url)
    first, first_running = start()
    wait_for(lambda: client.llen("celery") >= 1, first_running)
    second, second_running = start()
    sent = client.llen("celery")
    wait_for(lambda: client.llen("celery") >= sent + 3, first_running)
    assert second.scheduler.lock is None
    first.stop(wait=True)
    first_running.result(20)
    sent = client.llen("celery")
    wait_for(lambda: client.llen("celery") > sent, second_running)
    assert client.exists(LOCK)
