"""Fixtures for the compat classes and `redbolt.compat.install`."""

from contextlib import closing

import pytest

from redbolt.local import LocalCluster
from tests.compat.harness import MODES, Harness
from tests.support.crowds import (  # noqa: F401
    after_rush,
    callers,
    client,
    contenders,
    crowd_backoffs,
    crowded,
    stretched_limits,
)


@pytest.fixture(params=MODES)
def mode(request):
    return request.param


@pytest.fixture
def library():
    return "redis"


@pytest.fixture
def harness(api, mode, library, engine_kind, monkeypatch):
    """A harness for each combination of API (threads or tasks), mode and engine."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with closing(Harness(api, mode, library)) as harness:
        yield harness


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=0) as servers:
        yield servers
