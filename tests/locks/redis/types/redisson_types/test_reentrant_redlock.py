"""ReentrantRedLock: a reentrant lock on a quorum of servers."""

from __future__ import annotations

from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost
from redbolt._redis.protocol.commands import REENTRANT_ACQUIRE
from redbolt.local import LocalNodes
from tests.support.all_nodes import run_on_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check


def make_lock(nodes: LocalNodes, engine_kind: str, module: Any = redbolt, **options: Any) -> Any:
    return module.ReentrantRedLock(
        [node.url for node in nodes], "name", engine=engine_kind, node_timeout=1, **options
    )


def test_reentrant_redlock_can_be_reentered_with_a_minority_of_nodes_down(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    for node in valkeys:  # preload the script: the native engine does not retry after a late NOSCRIPT
        raw(node, "SCRIPT", "LOAD", REENTRANT_ACQUIRE.variants[-1][1])
    lock = make_lock(valkeys, engine_kind, timeout=10)
    with lock:
        assert all(run_on_all(valkeys, "EXISTS", "name"))
        valkeys[0].kill()
        valkeys[1].kill()
        with make_lock(valkeys, engine_kind, timeout=10):
            assert lock.hold_count == 2
            assert [list(raw(node, "HGETALL", "name").values()) for node in list(valkeys)[2:]] == [[b"2"]] * 3
        assert lock.owned()
        other = InBackground(lambda: make_lock(valkeys, engine_kind, timeout=10).acquire(blocking=False))
        assert other.result() is False
    waiting = InBackground(lambda: make_lock(valkeys, engine_kind, timeout=10).acquire(blocking_timeout=5))
    assert waiting.result() is True


@pytest.mark.timing
@pytest.mark.slow
def test_reentrant_redlock_survives_key_loss_on_each_node_in_sequence(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """A renewal restores the key where it is missing, and the release also deletes the restored keys."""
    lock = make_lock(valkeys, engine_kind, timeout=0.6 * SLACK, renew=True)
    with timing_check(LockLost), lock:
        eventually(lambda: all(run_on_all(valkeys, "EXISTS", "name")))
        for node in valkeys:
            raw(node, "DEL", "name")
            eventually(lambda node=node: raw(node, "EXISTS", "name"))
        assert lock.owned()
    eventually(lambda: not any(raw(node, "EXISTS", "name") for node in valkeys))
