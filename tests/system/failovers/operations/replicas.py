"""What an operation does to a replica. Each trouble lasts for a ``with`` block."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import redis

from redbolt.local import LocalNode
from tests.support.clients import eventually
from tests.system.failovers.background import Background
from tests.system.failovers.losses.deployments import Deployment
from tests.system.failovers.losses.journal import TAG
from tests.system.failovers.servers import STEP_TIMEOUT, ask

HOLD_MS = 600_000  # it outlasts the run
MIN_BACKLOG_BYTES = 16_384
FILLER_KEYS, FILLER_BYTES = 2000, 1024
LOAD_DELAY_US = 30_000  # for each key, so that a load outlasts the run


def hold_back(replica: LocalNode) -> None:
    """Keep a replica from applying writes. Its link stays up, so a new process still counts it."""
    # A sentinel's PUBLISH would be paused too, and with it the sentinel's other commands.
    ask(replica, "ACL", "SETUSER", "default", "-publish")
    ask(replica, "CLIENT", "PAUSE", HOLD_MS, "WRITE")


def let_through(replica: LocalNode) -> None:
    """End `hold_back`. The replica applies the writes, unless its link has ended meanwhile."""
    ask(replica, "CLIENT", "UNPAUSE")
    ask(replica, "ACL", "SETUSER", "default", "+publish")


def is_promoted(replica: LocalNode) -> bool:
    try:
        return ask(replica, "ROLE")[0] == b"master"
    except redis.ConnectionError:  # a sentinel closes all connections of the replica that it promotes
        return False


@contextmanager
def restarting(deployment: Deployment, replica: LocalNode) -> Iterator[None]:
    replica.kill()
    try:
        yield
    finally:
        deployment.start_again(replica)


@contextmanager
def hanging(replica: LocalNode) -> Iterator[None]:
    replica.pause()
    try:
        yield
    finally:
        replica.resume()


@contextmanager
def resyncing(deployment: Deployment) -> Iterator[None]:
    """The successor needs a full resync, and is loading its snapshot. The primary lists it as online."""
    replica = deployment.successor
    ask(replica, "CONFIG", "SET", "key-load-delay", LOAD_DELAY_US)
    ask(replica, "CONFIG", "SET", "loading-process-events-interval-bytes", FILLER_BYTES)
    try:
        deployment.cut_off_successor()
        _overflow_backlog(deployment.primary)
        deployment.reconnect_successor()
        eventually(lambda: ask(replica, "INFO", "persistence")["loading"], STEP_TIMEOUT, "the replica loads")
        yield
    finally:
        ask(replica, "CONFIG", "SET", "key-load-delay", 0)


def _overflow_backlog(primary: LocalNode) -> None:
    ask(primary, "CONFIG", "SET", "repl-backlog-size", MIN_BACKLOG_BYTES)
    with redis.Redis.from_url(primary.unix_url) as client:
        pipeline = client.pipeline(transaction=False)
        for number in range(FILLER_KEYS):
            pipeline.set(f"filler:{TAG}:{number}", os.urandom(FILLER_BYTES))
        pipeline.execute()


class Lagging(Background):
    """The replica applies its writes only once in ``delay`` seconds."""

    def __init__(self, replica: LocalNode, delay: float) -> None:
        super().__init__()
        self._replica = replica
        self._delay = delay

    def _run(self) -> None:
        while not self._has_ended.is_set():
            hold_back(self._replica)
            self._has_ended.wait(self._delay)
            let_through(self._replica)
