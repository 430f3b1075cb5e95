"""Commands for servers that were just started."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import redis

from redbolt._local.node import LocalNode

__all__ = ["ask", "wait_until"]

_POLL = 0.02  # seconds between two checks of servers that are getting ready


def ask(node: LocalNode, *words: object) -> Any:
    """Send one command to a server, and return its reply."""
    with redis.Redis.from_url(node.unix_url, decode_responses=True) as client:
        return client.execute_command(*words)


def wait_until(ready: Callable[[], object], what: str, limit: float) -> None:
    """Wait until ``ready()`` is true.

    Raises:
        TimeoutError: that took longer than ``limit`` seconds; ``what`` says what was waited for.
    """
    until = time.monotonic() + limit
    while not ready():
        if time.monotonic() > until:
            raise TimeoutError(f"{what}: not within {limit:g} s")
        time.sleep(_POLL)
