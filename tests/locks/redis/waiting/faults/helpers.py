"""Helpers for the tests of waiting under faults."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

import pytest

from tests.support.clients import SLACK, HasAddress
from tests.support.deployments import (
    LOCK_TYPES,
    Deployment,
    take_and_release,
)
from tests.support.proxy import FaultProxy
from tests.support.proxy_link import Flow, Link, StreamEvent

TOLERANCE = 0.15 * SLACK
MAX_WAKE_DELAY = 1.0 * SLACK
"""The seconds within which a waiter must wake: ample for a notification, far below any TTL or
backoff here.
"""

parametrize = pytest.mark.parametrize


class HoldingProxy(FaultProxy):
    """A proxy that holds back what clients send, from the next command of a certain kind on.

    Attributes:
        mute: whether it drops push messages of the server.
    """

    _trigger = b""
    mute = False

    def hold_from(self, trigger: bytes) -> None:
        """Hold back requests from the next command that contains ``trigger`` until ``clear_faults``."""
        self._call(lambda: setattr(self, "_trigger", trigger))

    @property
    def is_holding(self) -> bool:
        """Whether the trigger command has arrived."""
        return "up" in self._held

    def _add(self, link: Link, flow: Flow, item: bytes | StreamEvent, delay: float = 0.0) -> None:
        if self.mute and flow.direction == "down" and isinstance(item, bytes) and item.startswith(b">"):
            return
        if self._trigger and flow.direction == "up" and isinstance(item, bytes) and self._trigger in item:
            start = item.rindex(b"*", 0, item.index(self._trigger))
            self._trigger = b""
            if start:
                super()._add(link, flow, item[:start])
                self._forward(link, flow)
            self._held.add("up")
            item = item[start:]
        super()._add(link, flow, item, delay)


class HoldingProxies:
    """A deployment with a `HoldingProxy` in front of each server."""

    def __init__(self, lock_type: str, engine_kind: str, servers: Sequence[HasAddress]) -> None:
        self._stack = ExitStack()
        self.proxies = [
            self._stack.enter_context(HoldingProxy(server))
            for server in list(servers)[: LOCK_TYPES[lock_type]]
        ]
        self.deployment = self._stack.enter_context(
            Deployment(lock_type, engine_kind, servers, [proxy.url for proxy in self.proxies])
        )

    def __enter__(self) -> HoldingProxies:
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def warm_up(self) -> None:
        """Open the connections for attempts."""
        assert take_and_release(self.deployment.lock()).granted

    def mute(self) -> None:
        """Drop all notifications from here on."""
        for proxy in self.proxies:
            proxy.mute = True
