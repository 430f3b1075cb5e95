"""Fixtures for the compat classes and `redbolt.compat.install`."""

from contextlib import closing

import pytest

from tests.compat.sides import WAYS, Side


@pytest.fixture(params=WAYS)
def way(request):
    return request.param


@pytest.fixture
def library():
    return "redis"


@pytest.fixture
def side(api, way, library, engine_kind, monkeypatch):
    """Threads and tasks, each way of switching and each engine in turn."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with closing(Side(api, way, library)) as made:
        yield made
