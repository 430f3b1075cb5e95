"""During faults, a lock gives the same results and classes of error with and without redbolt.

Set ``REDBOLT_DIFFERENTIAL_SEED`` to generate other cases.
"""

import os
import random
from itertools import cycle, product

import pytest

from tests.compat.differential.clients import CLIENTS, OPTIONS
from tests.compat.differential.faults import FAULTS, SILENT_FAULTS
from tests.compat.differential.runs import CALLS, Case
from tests.support.clients import SLACK

SEED = int(os.environ.get("REDBOLT_DIFFERENTIAL_SEED", "0"))
ERROR_FAULTS = [fault for fault in FAULTS if fault not in SILENT_FAULTS]
COMPAT_OPTIONS = ("defaults", "socket_timeout", "no_retry", "retry_on_timeout", "retry_on_error")
"""Omits plain ``retry=``, which the compat classes honour even where the library ignores it."""


def is_possible(client, options, fault):
    if client == "cluster":
        return fault != "read_only" and options != "retry_on_timeout"
    return client != "sentinel" or not fault.endswith("_reply")  # the fault could hit a reply to the sentinel


def random_cases(faults, count, timeout, option_names=OPTIONS):
    """Yield ``count`` cases for each client and fault, but only one for each slow fault of a cluster."""
    rng = random.Random(SEED)
    for client, fault in product(CLIENTS, faults):
        possible = [options for options in option_names if is_possible(client, options, fault)]
        rng.shuffle(possible)
        is_slow = client == "cluster" and fault.endswith(("restart", "failover", *SILENT_FAULTS))
        for options in possible[: 1 if is_slow else count]:
            yield Case(
                client,
                options,
                fault,
                call=rng.choice(["acquire", "release", *CALLS]),
                retries=rng.choice([1, 1, 2, 3, 4] if fault in SILENT_FAULTS else [0, 1, 1, 2, 3, 4]),
                key=rng.choice(["taken", "expired", *["untouched"] * 4]),
                has_long_backoff=rng.random() < 0.5,
                library=rng.choice(["redis", "redis", "valkey"]),
                api=rng.choice(["threads", "tasks"]),
                # A cluster client needs a longer timeout, because it reads a large reply at startup.
                timeout=max(timeout, 0.7 if is_slow else 0) * SLACK,
                seed=rng.randrange(1000),
            )


@pytest.fixture(scope="module", autouse=True)
def _running_servers(servers):
    for kind in CLIENTS.values():
        servers(kind)


@pytest.mark.gate
@pytest.mark.slow
def test_a_retry_goes_to_the_primary_that_the_sentinel_names(compare):
    assert compare(Case("sentinel", "retry_on_error", "stall", "reacquire")) == (True, [])


@pytest.mark.slow
@pytest.mark.parametrize("api", ["threads", "tasks"])
def test_a_retry_goes_to_the_new_primary_of_a_cluster(compare, api):
    assert compare(Case("cluster", "retry", "failover", "reacquire", api=api)) == (True, [])


@pytest.mark.gate
@pytest.mark.slow
def test_results_match_the_library_for_a_sample_of_faults_and_clients(compare):
    clients = cycle(["constructor", "from_url", "cluster", "pool", "sentinel", "blocking_pool"])
    cases = list(random_cases(ERROR_FAULTS, 1, 5))
    for fault, client in zip(ERROR_FAULTS, clients, strict=False):
        compare(next(case for case in cases if (case.fault, case.client) == (fault, client)))


@pytest.mark.slow
@pytest.mark.parametrize("case", list(random_cases(ERROR_FAULTS, 4, 5)), ids=str)
def test_results_match_the_library_after_errors_and_disconnects(compare, case):
    compare(case)


@pytest.mark.timing
@pytest.mark.parametrize("case", list(random_cases(SILENT_FAULTS, 3, 0.2)), ids=str)
def test_results_match_the_library_after_timeouts(compare, case):
    compare(case)


@pytest.mark.timing
@pytest.mark.parametrize("case", list(random_cases(SILENT_FAULTS, 1, 0.2, COMPAT_OPTIONS)), ids=str)
def test_compat_classes_match_the_library_after_timeouts(compare, case):
    compare(case, "compat")
