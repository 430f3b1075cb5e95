"""Shared by the tests of the locks for tasks."""

from __future__ import annotations

from contextlib import ExitStack

from tests.support.clients import raw
from tests.support.event_loops import soon
from tests.support.monitor import Monitor
from tests.support.tasks import Tasks
from tests.support.waiters import writes
from tests.support.waiting import NAME


class Quiet:
    """Checks that the servers of a place get no command that writes."""

    def __init__(self, deployment: Tasks) -> None:
        self._stack = ExitStack()
        self._all = [self._stack.enter_context(Monitor(server)) for server in deployment.servers]

    def __enter__(self) -> Quiet:
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        try:
            if kind is None:
                assert [writes(monitor.seen()) for monitor in self._all] == [[]] * len(self._all)
        finally:
            self._stack.close()


async def everywhere(deployment: Tasks) -> None:
    """Wait until each server has the key, also those that were not needed for the quorum."""
    await soon(lambda: all(raw(server, "EXISTS", NAME) for server in deployment.servers))
