"""The system does not let a process start more threads, as in a container with a thread limit."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from redbolt.local import LocalNode
from tests.support.programs import finish, program

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0, reason="switching to a user with a thread limit needs root"
)
LOCK_TYPES = ("Lock", "ReentrantLock")


def run_at_thread_limit(engine_kind: str, node: LocalNode, lock_type: str, renew: bool) -> dict[str, Any]:
    with program(
        "daemons", "no_threads", url=node.url, engine_kind=engine_kind, lock_type=lock_type, renew=renew
    ) as process:
        result: dict[str, Any] = json.loads(finish(process))
    return result


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_a_lock_that_cannot_be_renewed_is_not_granted(
    engine_kind: str, valkey: LocalNode, lock_type: str
) -> None:
    result = run_at_thread_limit(engine_kind, valkey, lock_type, renew=True)
    assert result.pop("told").startswith("RuntimeError: ")
    assert result == {"there": 0, "left": 0}


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_a_fixed_lease_needs_no_thread(engine_kind: str, valkey: LocalNode, lock_type: str) -> None:
    assert run_at_thread_limit(engine_kind, valkey, lock_type, renew=False) == {
        "told": "True",
        "there": 1,
        "left": 0,
    }
