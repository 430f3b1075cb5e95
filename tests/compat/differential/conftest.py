"""The servers, and the comparison of two runs."""

import warnings
from contextlib import ExitStack
from functools import cache

import pytest

from tests.compat.differential.clients import CLIENTS
from tests.compat.differential.runs import record
from tests.compat.differential.servers import FixedAddress
from tests.compat.differential.wanted import differences


@pytest.fixture(scope="module")
def servers():
    """Gives the servers of a kind. Start them before a test, or they count as its leak."""
    with ExitStack() as stack:
        started = cache(lambda kind: kind(stack))
        started(FixedAddress)
        yield started


@cache
def _expected(case, servers):
    return record(case, servers, "library", "pure")


@pytest.fixture
def compare(servers, engine_kind):
    """Runs a case on both sides. Returns the library's result, and the wanted differences from it."""
    warnings.filterwarnings("ignore", ".*retry_on_timeout", DeprecationWarning)

    def compare(case, way="install"):
        if case.client == "cluster":  # older ones drop their connections without closing them
            warnings.simplefilter("ignore", ResourceWarning)
        used = servers(CLIENTS[case.client])
        theirs = _expected(case, used)
        ours = record(case, used, way, engine_kind)
        wanted = differences(case, theirs, ours)
        assert ours.before == theirs.before, case
        assert ours == theirs or wanted, f"{theirs[1:]} became {ours[1:]}\nin {case!r}"
        return theirs.result, wanted

    return compare
