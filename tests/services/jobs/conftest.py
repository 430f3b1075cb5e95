"""Fixtures for the tests of decorators and jobs."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from tests.support.event_loops import run


@pytest.fixture
def decorate_job(api: str) -> Callable[[Any, Any], Any]:
    """Return a factory that applies a decorator to a sync or async job, and returns a sync callable.

    The job has the parameters ``order_id`` and ``more``.
    """

    def make(decorator: Any, body: Any) -> Any:
        if api == "threads":

            @decorator
            def job(order_id=17, *, more=None, **rest):
                return body(order_id)

            return job

        @decorator
        async def task(order_id=17, *, more=None, **rest):
            return body(order_id)

        def call(*args: Any, **kwargs: Any) -> Any:
            async def main() -> Any:
                import redbolt.asyncio

                try:
                    return await task(*args, **kwargs)
                finally:
                    await redbolt.asyncio.close()

            return run(main)

        return call

    return make


@pytest.fixture
def make_idempotent(decorate_job, decorator):
    """Return a factory of idempotent functions. By default, each returns the number of its run."""
    numbers = count(1)
    return lambda body=lambda _: next(numbers), **options: decorate_job(decorator(**options), body)
