"""During faults, a lock gives the same results and classes of error with and without redbolt.

``REDBOLT_DIFFERENTIAL_SEED`` draws other cases.
"""

import os
import random
from itertools import cycle, product

import pytest

from tests.compat.differential.clients import CLIENTS, OPTIONS
from tests.compat.differential.faults import FAULTS, SILENT
from tests.compat.differential.runs import CALLS, Case
from tests.support.clients import SLACK

SEED = int(os.environ.get("REDBOLT_DIFFERENTIAL_SEED", "0"))
LOUD = [fault for fault in FAULTS if fault not in SILENT]
FOR_COMPAT = ("defaults", "socket_timeout", "no_retry", "retry_on_timeout", "retry_on_error")
"""The compat classes follow a bare ``retry=`` even where the library does not."""


def is_possible(client, options, fault):
    if client == "cluster":
        return fault != "read_only" and options != "retry_on_timeout"
    return client != "sentinel" or not fault.endswith("_reply")  # it could be a reply to the sentinel


def drawn(faults, count, timeout, among=OPTIONS):
    """``count`` cases for each client and fault. A cluster gets one of each fault that takes it seconds."""
    chance = random.Random(SEED)
    for client, fault in product(CLIENTS, faults):
        possible = [options for options in among if is_possible(client, options, fault)]
        chance.shuffle(possible)
        is_slow = client == "cluster" and fault.endswith(("restart", "failover", *SILENT))
        for options in possible[: 1 if is_slow else count]:
            yield Case(
                client,
                options,
                fault,
                call=chance.choice(["acquire", "release", *CALLS]),
                retries=chance.choice([1, 1, 2, 3, 4] if fault in SILENT else [0, 1, 1, 2, 3, 4]),
                key=chance.choice(["taken", "expired", *["untouched"] * 4]),
                has_long_backoff=chance.random() < 0.5,
                library=chance.choice(["redis", "redis", "valkey"]),
                api=chance.choice(["threads", "tasks"]),
                timeout=max(timeout, 0.7 if is_slow else 0) * SLACK,  # its client begins with a long reply
                seed=chance.randrange(1000),
            )


@pytest.fixture(scope="module", autouse=True)
def _running_servers(servers):
    for kind in CLIENTS.values():
        servers(kind)


@pytest.mark.gate
@pytest.mark.slow
def test_a_retry_goes_to_the_primary_that_the_sentinel_names(compare):
    assert compare(Case("sentinel", "retry_on_error", "stall", "reacquire")) == (True, [])


@pytest.mark.gate
@pytest.mark.slow
def test_a_sample_of_each_fault_and_client(compare):
    clients = cycle(["constructor", "from_url", "cluster", "pool", "sentinel", "blocking_pool"])
    cases = list(drawn(LOUD, 1, 5))
    for fault, client in zip(LOUD, clients, strict=False):
        compare(next(case for case in cases if (case.fault, case.client) == (fault, client)))


@pytest.mark.slow
@pytest.mark.parametrize("case", list(drawn(LOUD, 4, 5)), ids=str)
def test_errors_and_lost_connections(compare, case):
    compare(case)


@pytest.mark.timing
@pytest.mark.parametrize("case", list(drawn(SILENT, 3, 0.2)), ids=str)
def test_timeouts(compare, case):
    compare(case)


@pytest.mark.timing
@pytest.mark.parametrize("case", list(drawn(SILENT, 1, 0.2, FOR_COMPAT)), ids=str)
def test_timeouts_with_the_compat_classes(compare, case):
    compare(case, "compat")
