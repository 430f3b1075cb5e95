"""Applies `redbolt.compat.install` to a worker process for the rest of its life.

A row that runs after ``install()`` has processes of its own, so no patch can reach the row of redis-py.
"""

from __future__ import annotations

import os

import redis

import redbolt
import redbolt.compat

__all__ = ["INSTALLED", "patch_process"]

INSTALLED = "after install()"
"""The name of the row."""


def patch_process(client: redis.Redis, engine: str | None = None) -> None:
    """Call ``install()``. Raise RuntimeError unless redbolt now sends the lock commands of ``client``."""
    if engine:
        os.environ["REDBOLT_ENGINE"] = engine
    redbolt.compat.install()

    choice = redbolt.engine(client.lock("never acquired"))
    expected = redbolt.engine(engine)
    if choice.name != expected.name:
        raise RuntimeError(f"after install(), redis-py's lock uses {choice} instead of {expected.name}")
