"""Fixtures for the tests of RedLock."""

import pytest

from tests.support.faults import FAULTS


@pytest.fixture(params=FAULTS)
def fault(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name
