"""Runs each rule for each deployment, type of lock and engine, with threads and with tasks."""

import os
from itertools import product

import pytest

from tests.conformance.lock_types import TYPES
from tests.conformance.servers import DEPLOYMENTS
from tests.conftest import KINDS

CALLERS = ("threads", "tasks")


def variants_on(deployment, number, callers=CALLERS):
    """The engines and callers for some servers. Where they take turns, ``number`` picks one pair."""
    variants = list(product(KINDS if "redis" in deployment.offers else KINDS[:1], callers))
    if "sampled" in deployment.offers and not os.environ.get("REDBOLT_EVERY_VARIANT"):
        return [variants[number % len(variants)]]
    return variants


def cases(name, needs, fits, features, lacks, kinds_of_callers):
    """A quick run has each common rule for each type; the engine and the kind of caller take turns. Of a rule
    for a feature it has one case for each engine, as of any other test. The gate has each rule for each type
    on the databases and on ZooKeeper, and the CPU-heavy memory rules for each type.
    """
    for deployment, (number, lock_type) in product(DEPLOYMENTS, enumerate(TYPES)):
        if not ({lock_type.needs, needs} <= deployment.offers and fits(lock_type)):
            continue
        offered = deployment.features(lock_type)
        if not offered.issuperset(features) or offered.intersection(lacks):
            continue
        variants = variants_on(deployment, number + len(name), kinds_of_callers)
        for engine, callers in variants:
            markers = [getattr(pytest.mark, marker) for marker in deployment.markers]
            is_its_turn = (engine, callers) == variants[(number + len(name)) % len(variants)]
            if is_its_turn and not (markers or features or lacks):
                markers.append(
                    pytest.mark.every_case if needs != "flat memory" else pytest.mark.gate(whole=True)
                )
            if is_its_turn and "redis" not in deployment.offers:
                markers += [pytest.mark.gate, pytest.mark.every_case]
            yield pytest.param(
                engine,
                (deployment, lock_type, callers),
                id=f"{deployment.fixture}-{lock_type.name}-{callers}-{engine}",
                marks=markers,
            )


def rule(needs="locks", fits=lambda lock_type: True, *, features=(), lacks=(), callers=CALLERS):
    """Decorator: run a test on the servers that offer ``needs``, for each type that it ``fits``, and that
    has all ``features`` there and none of ``lacks``.
    """
    return lambda test: pytest.mark.parametrize(
        ("engine_kind", "case"), list(cases(test.__name__, needs, fits, features, lacks, callers))
    )(test)
