"""The scene in which a rule is checked."""

from contextlib import closing

import pytest

from tests.conformance.scene import Scene
from tests.zookeeper.conftest import zookeepers  # noqa: F401


@pytest.fixture
def scene(request, kind, case, monkeypatch):
    deployment, lock_type, callers = case
    monkeypatch.setenv("REDBOLT_ENGINE", kind)
    with (
        closing(deployment.connect(request.getfixturevalue(deployment.fixture))) as servers,
        closing(Scene(lock_type, servers, deployment.offers, callers)) as made,
    ):
        yield made
