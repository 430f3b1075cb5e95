"""Runs each rule for each deployment, type of lock and engine, with threads and with tasks."""

import os
from itertools import product

import pytest

from tests.conformance.lock_types import TYPES
from tests.conformance.servers import DEPLOYMENTS
from tests.conftest import ENGINE_KINDS

CALLERS = ("threads", "tasks")


def variants_on(deployment, number, callers=CALLERS):
    """Return a deployment's (engine, callers) pairs. For a sampled deployment, ``number`` picks one pair."""
    variants = list(
        product(ENGINE_KINDS if "redis" in deployment.capabilities else ENGINE_KINDS[:1], callers)
    )
    if "sampled" in deployment.capabilities and not os.environ.get("REDBOLT_EVERY_VARIANT"):
        return [variants[number % len(variants)]]
    return variants


def cases(name, needs, applies_to, features, lacks, kinds_of_callers):
    """Yield a rule's test cases, with the markers that select them.

    A quick run checks each common rule for each type, rotating through the engines and kinds of caller. A
    rule for a feature gets one case for each engine, like any other test. The gate adds each rule for each
    type on the databases and on ZooKeeper, and the CPU-heavy memory rules for each type.
    """
    for deployment, (number, lock_type) in product(DEPLOYMENTS, enumerate(TYPES)):
        if not ({lock_type.needs, needs} <= deployment.capabilities and applies_to(lock_type)):
            continue
        offered = deployment.features(lock_type)
        if not offered.issuperset(features) or offered.intersection(lacks):
            continue
        variants = variants_on(deployment, number + len(name), kinds_of_callers)
        for engine, callers in variants:
            markers = [getattr(pytest.mark, marker) for marker in deployment.markers]
            is_sampled_variant = (engine, callers) == variants[(number + len(name)) % len(variants)]
            if is_sampled_variant and not (markers or features or lacks):
                markers.append(
                    pytest.mark.every_case if needs != "flat memory" else pytest.mark.gate(whole=True)
                )
            if is_sampled_variant and "redis" not in deployment.capabilities:
                markers += [pytest.mark.gate, pytest.mark.every_case]
            yield pytest.param(
                engine,
                (deployment, lock_type, callers),
                id=f"{deployment.fixture}-{lock_type.name}-{callers}-{engine}",
                marks=markers,
            )


def rule(needs="locks", applies_to=lambda lock_type: True, *, features=(), lacks=(), callers=CALLERS):
    """Parametrize a test over the deployments that have the capability ``needs``, and over the lock types
    that pass ``applies_to`` and have all ``features`` there and none of ``lacks``.
    """
    return lambda test: pytest.mark.parametrize(
        ("engine_kind", "case"), list(cases(test.__name__, needs, applies_to, features, lacks, callers))
    )(test)
