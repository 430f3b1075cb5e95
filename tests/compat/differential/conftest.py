"""Fixtures that start the servers, and compare a run with redbolt to a run without it."""

import warnings
from contextlib import ExitStack
from functools import cache

import pytest

from tests.compat.differential.clients import CLIENTS
from tests.compat.differential.intended_differences import differences
from tests.compat.differential.runs import record
from tests.compat.differential.servers import FixedAddress


@pytest.fixture(scope="module")
def servers():
    """Return a cached factory of servers. Start them before a test, or they count as that test's leak."""
    with ExitStack() as stack:
        get_servers = cache(lambda kind: kind(stack))
        get_servers(FixedAddress)
        yield get_servers


@cache
def _expected(case, servers):
    return record(case, servers, "library", "pure")


@pytest.fixture
def compare(servers, engine_kind):
    """Run a case with and without redbolt. Return the library's result and the intended differences."""
    warnings.filterwarnings("ignore", ".*retry_on_timeout", DeprecationWarning)

    def compare(case, mode="install"):
        if case.client == "cluster":  # older cluster clients drop their connections without closing them
            warnings.simplefilter("ignore", ResourceWarning)
        case_servers = servers(CLIENTS[case.client])
        theirs = _expected(case, case_servers)
        ours = record(case, case_servers, mode, engine_kind)
        intended = differences(case, theirs, ours)
        assert ours.before == theirs.before, case
        assert ours == theirs or intended, f"{theirs[1:]} became {ours[1:]}\nin {case!r}"
        return theirs.result, intended

    return compare
