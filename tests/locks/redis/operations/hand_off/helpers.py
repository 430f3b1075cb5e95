"""Shared by the tests of hand-offs."""

from __future__ import annotations

from typing import Any

from tests.support.clients import SLACK
from tests.support.deployments import Deployment
from tests.support.waiters import AnyLock, tokens_on

LONG_TIMEOUT = 5.0 * SLACK


def tokens(deployment: Deployment) -> list[bytes | None]:
    return tokens_on(deployment.servers)


def renewing_lock(deployment: Deployment, timeout: float = 10, **options: Any) -> AnyLock:
    return deployment.lock(timeout=timeout, renew=True, **options)
