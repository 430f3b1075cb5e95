"""Fixtures for the compat classes and `redbolt.compat.install`."""

from contextlib import closing

import pytest

from tests.compat.harness import MODES, Harness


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
