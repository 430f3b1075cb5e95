"""What the seeds cover, and what counts as a standstill."""

from itertools import product

import pytest

from tests.system.failovers.losses.journal import Entry
from tests.system.failovers.operations import plans
from tests.system.failovers.operations.standstills import FREQUENT_KINDS, longest_standstill, slowest_sale

SECOND = 1_000_000_000
BUSY, IDLE = "pure/threads", "idle/pure/threads"


def test_the_nightly_seeds_draw_each_operation_in_each_deployment_and_with_one_replica_and_two():
    drawn = [plans.draw(seed) for seed in plans.SEEDS]
    troubles = "restart", "resync", "hang", "lag"
    deployments = set(product(("upgrade", *troubles), ("sentinel", "cluster")))
    assert {(plan.operation, plan.deployment) for plan in drawn} == deployments
    assert {(plan.operation, plan.replicas) for plan in drawn} == {("upgrade", 2), *product(troubles, (1, 2))}
    assert {plan.delay for plan in drawn if plan.operation == "lag"} == set(plans.DELAYS)


def call(kind, worker, began, ended):
    return Entry(kind, worker, "name", began * SECOND, ended * SECOND, None)


@pytest.mark.parametrize(
    ("turns", "seconds"),
    [
        pytest.param({BUSY: [11, 12, 18, 19]}, 6, id="between two calls"),
        pytest.param({BUSY: [12, 18], "native/tasks": [15]}, 3, id="another busy worker goes on"),
        pytest.param({BUSY: [12, 18], IDLE: [15]}, 6, id="an idle worker does not end it"),
        pytest.param({BUSY: [0, 17, 19]}, 7, id="from the start of the phase"),
        pytest.param({BUSY: [12, 30]}, 8, id="until the end of the phase"),
        pytest.param({}, 10, id="no call"),
    ],
)
def test_standstill_of_one_kind_of_call_is_found_while_the_others_go_on(turns, seconds):
    others = [kind for kind in FREQUENT_KINDS if kind != "hot lock"]
    entries = [call(kind, BUSY, 0, ended) for kind, ended in product(others, range(30))]
    entries += [call("hot lock", worker, 0, ended) for worker, times in turns.items() for ended in times]
    assert longest_standstill(entries, 10 * SECOND, 20 * SECOND) == (seconds, "hot lock")


def test_slowest_sale_is_among_those_that_the_workers_ended_in_the_phase():
    entries = [call("sale", IDLE, 11, 12), call("sale", IDLE, 9, 12)]
    entries += [call("sale", IDLE, 15, 25), call("sale", BUSY, 11, 19), call("hot lock", IDLE, 11, 19)]
    assert slowest_sale(entries, {IDLE}, 10 * SECOND, 20 * SECOND) == 3
    assert slowest_sale(entries, {IDLE}, 30 * SECOND, 40 * SECOND) == 0
