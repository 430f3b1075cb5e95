"""Fixtures for the tests of leases of tasks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from redbolt.local import LocalNodes
from tests.support.tasks import Cut


@pytest.fixture
def cut(engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    with Cut("RedLock", engine_kind, list(valkeys)) as made:
        yield made
