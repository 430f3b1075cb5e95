"""The system does not let a process start more threads, as in a container with a thread limit."""

from __future__ import annotations

import json
import os
from typing import Any

import pytest

from redbolt.local import LocalNode
from tests.programs import finish, program

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become a user without threads")
FACES = ("Lock", "ReentrantLock")


def found(kind: str, node: LocalNode, face: str, renew: bool) -> dict[str, Any]:
    with program("daemons", "no_threads", url=node.url, kind=kind, face=face, renew=renew) as process:
        result: dict[str, Any] = json.loads(finish(process))
    return result


@pytest.mark.parametrize("face", FACES)
def test_a_lock_that_cannot_be_renewed_is_not_granted(kind: str, valkey: LocalNode, face: str) -> None:
    result = found(kind, valkey, face, renew=True)
    assert result.pop("told").startswith("RuntimeError: ")
    assert result == {"there": 0, "left": 0}


@pytest.mark.slow
@pytest.mark.parametrize("face", FACES)
def test_a_fixed_lease_needs_no_thread(kind: str, valkey: LocalNode, face: str) -> None:
    assert found(kind, valkey, face, renew=False) == {"told": "True", "there": 1, "left": 0}
