"""Runs each rule for each deployment, type of lock and engine, with threads and with tasks."""

import os
from functools import partial
from itertools import product
from typing import NamedTuple

import pytest

from tests.conftest import ENGINE_KINDS
from tests.system.conformance.lock_types import TYPES, LockType
from tests.system.conformance.servers import DEPLOYMENTS, Deployment

CALLERS = ("threads", "tasks")
MEMORY = "flat memory"
MARKS = {name: getattr(pytest.mark, name) for name in ("every_case", "optional", "peers", "slow")}
MARKS["gate"] = pytest.mark.gate(whole=True)


class Case(NamedTuple):
    deployment: Deployment
    lock_type: LockType
    callers: str

    @property
    def inputs(self):
        """What CI has to cover; see `tests.support.selection`."""
        return {"lock": (self.deployment.fixture, self.lock_type.name), "callers": self.callers}


def all_variants(deployment, callers=CALLERS):
    """Return a deployment's (engine, callers) pairs."""
    return list(product(ENGINE_KINDS if "redis" in deployment.capabilities else ENGINE_KINDS[:1], callers))


def variants_on(deployment, number, callers=CALLERS):
    """Like `all_variants`, but for a sampled deployment, ``number`` picks one pair."""
    variants = all_variants(deployment, callers)
    if "sampled" in deployment.capabilities and not os.environ.get("REDBOLT_EVERY_VARIANT"):
        return [rotate(variants, number)]
    return variants


def rotate(choices, number):
    return choices[number % len(choices)]


def is_offered(deployment, lock_type, needs, features, lacks):
    offered = deployment.features(lock_type)
    is_capable = {lock_type.needs, needs} <= deployment.capabilities
    return is_capable and offered.issuperset(features) and offered.isdisjoint(lacks)


def sessions_in_ci(pairs, number, needs, on_each_backend):
    """Return the (deployment, lock type) pairs that CI runs on the databases and on ZooKeeper."""
    pairs = [pair for pair in pairs if "redis" not in pair[0].capabilities]
    if on_each_backend and needs != MEMORY:
        return pairs

    # One backend for each type; for a memory rule, one type for each backend.
    shared = 0 if on_each_backend else 1
    groups = {id(pair[shared]): [each for each in pairs if each[shared] is pair[shared]] for pair in pairs}
    return [rotate(group, number + index) for index, group in enumerate(groups.values())]


def cases(name, needs, applies_to, features, lacks, kinds_of_callers, on_each_backend):
    """Yield a rule's test cases, with the markers that select them.

    A quick run checks each common rule for each type, rotating through the engines and kinds of caller. A
    rule for a feature gets one case for each engine, like any other test. The gate adds the other types, the
    CPU-heavy memory rules, and `sessions_in_ci`. The nightly tests run all other cases.
    """
    pairs = [
        (deployment, lock_type)
        for deployment, lock_type in product(DEPLOYMENTS, TYPES)
        if applies_to(lock_type) and is_offered(deployment, lock_type, needs, features, lacks)
    ]
    sessions = sessions_in_ci(pairs, len(name), needs, on_each_backend)
    for deployment, lock_type in pairs:
        number = TYPES.index(lock_type) + len(name)
        sampled = rotate(all_variants(deployment, kinds_of_callers), number)
        for engine, callers in variants_on(deployment, number, kinds_of_callers):
            markers, is_sampled = list(deployment.markers), (engine, callers) == sampled
            if "redis" not in deployment.capabilities:
                is_in_ci = is_sampled and (deployment, lock_type) in sessions
                markers += ["gate", "every_case"] if is_in_ci else ["slow"]
            elif is_sampled and not (markers or features or lacks):
                markers.append("gate" if needs == MEMORY else "every_case")
            yield pytest.param(
                engine,
                Case(deployment, lock_type, callers),
                id=f"{deployment.fixture}-{lock_type.name}-{callers}-{engine}",
                marks=[MARKS[marker] for marker in markers],
            )


def rule(
    needs="locks",
    applies_to=lambda lock_type: True,
    *,
    features=(),
    lacks=(),
    callers=CALLERS,
    on_each_backend=True,
):
    """Parametrize a test over the deployments that have the capability ``needs``, and over the lock types
    that pass ``applies_to`` and have all ``features`` there and none of ``lacks``.
    """

    def parametrize(test):
        rows = list(cases(test.__name__, needs, applies_to, features, lacks, callers, on_each_backend))
        return pytest.mark.every_combination(pytest.mark.parametrize(("engine_kind", "case"), rows)(test))

    return parametrize


block_rule = partial(rule, on_each_backend=False)
"""A rule on blocks, generators or mocks. PostgreSQL, MariaDB and ZooKeeper share that code, so CI checks each
type on only one of them.
"""
