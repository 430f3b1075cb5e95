"""Fixtures for what decorators and jobs are tested with."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from tests.support.event_loops import run


@pytest.fixture
def job_of(api: str) -> Callable[[Any, Any], Any]:
    """Decorates a function with the parameters ``order_id`` and ``more``, of either kind, and returns what
    calls it.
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
def make_job(job_of, decorator):
    """Makes an idempotent function with the ``decorator``. By default it returns the number of its run."""
    numbers = count(1)
    return lambda body=lambda _: next(numbers), **options: job_of(decorator(**options), body)
