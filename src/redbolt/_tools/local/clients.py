"""Helpers that send commands to local servers and wait until the servers are ready."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import redis

from redbolt._tools.local.node import LocalNode

__all__ = ["send_command", "wait_until"]

_POLL_INTERVAL = 0.02  # seconds between readiness checks


def send_command(node: LocalNode, *arguments: object) -> Any:
    """Send one command to a server, and return its reply."""
    with redis.Redis.from_url(node.unix_url, decode_responses=True) as client:
        return client.execute_command(*arguments)


def wait_until(ready: Callable[[], object], description: str, timeout: float) -> None:
    """Wait until ``ready()`` is true.

    Raises:
        TimeoutError: ``timeout`` seconds have passed. The message includes ``description``, the expected
            condition.
    """
    deadline = time.monotonic() + timeout
    while not ready():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {timeout:g} s waiting until {description}")
        time.sleep(_POLL_INTERVAL)
