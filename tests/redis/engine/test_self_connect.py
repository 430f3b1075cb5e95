"""A socket can connect to itself on a port without a listener, by TCP's simultaneous open."""

from __future__ import annotations

import pytest

from tests.support.actors import APIS
from tests.support.clients import SLACK
from tests.support.programs import program
from tests.support.programs.network_namespace import NO_NAMESPACE


@pytest.mark.slow
@pytest.mark.parametrize("api", APIS)
def test_a_self_connect_is_reported_as_refused_and_frees_the_port(engine_kind: str, api: str) -> None:
    with program("self_connect", "connect_to_self", engine_kind=engine_kind, api=api) as process:
        output, errors = process.communicate(timeout=60 * SLACK)
        if process.returncode == NO_NAMESPACE:
            pytest.skip(f"cannot create a network namespace: {errors.strip()}")
        assert (process.returncode, errors) == (0, ""), output + errors
