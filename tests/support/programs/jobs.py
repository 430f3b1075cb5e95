"""A web application and a task worker that use a lock which is created when the module is loaded."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

from redis import Redis

import redbolt
from tests.support.programs import main

URL = os.environ.get("LOCKS", "redis://localhost")
lock = redbolt.Lock(URL, "jobs")


def add() -> str:
    """Increment a number on the server with a separate read and write. Returns the lock's engine."""
    with lock, Redis.from_url(URL) as client:
        count = int(client.get("count") or 0)
        time.sleep(0.005)
        client.set("count", count + 1)
    return str(redbolt.engine(lock))


def query(database: str) -> bool:
    """Hold a lock through a query of three lease lengths, which blocks all greenlets."""
    import psycopg2

    with (
        closing(psycopg2.connect(database)) as connection,
        redbolt.Lock(URL, "report", 3, renew=True) as report,
    ):
        connection.cursor().execute("SELECT pg_sleep(9)")
        return report.owned()


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    """The WSGI application: each request is a job."""
    answer = add().encode()
    start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", str(len(answer)))])
    return [answer]


def tasks() -> Any:
    """The Celery application: each task is a job."""
    from celery import Celery

    app = Celery("jobs", broker=URL, backend=URL)
    app.conf.broker_connection_retry_on_startup = True
    app.task(name="add")(add)
    app.task(name="query")(query)
    return app


def ask(count: int, limit: float) -> list[str]:
    """Send jobs to a worker. Returns their results."""
    app = tasks()
    results = [app.send_task("add") for _ in range(count)]
    return [result.get(timeout=limit) for result in results]


def ask_for_query(database: str) -> Any:
    return tasks().send_task("query", [database]).get(timeout=100)


def __getattr__(name: str) -> Any:
    if name == "celery":  # created lazily, since only a Celery worker reads this attribute
        return tasks()
    raise AttributeError(name)


if __name__ == "__main__":
    main({"ask": ask, "ask_for_query": ask_for_query})
