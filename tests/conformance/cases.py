"""Runs each rule for each deployment, type of lock and engine, with threads and with tasks."""

import os
from itertools import product

import pytest

from tests.conformance.lock_types import TYPES
from tests.conformance.servers import DEPLOYMENTS
from tests.conftest import KINDS


def cases(name, needs, fits):
    """A quick run has each rule for each type; the engine and the kind of caller take turns."""
    for deployment, (number, lock_type) in product(DEPLOYMENTS, enumerate(TYPES)):
        if not ({lock_type.needs, needs} <= deployment.offers and fits(lock_type)):
            continue
        variants = list(product(KINDS if "redis" in deployment.offers else KINDS[:1], ("threads", "tasks")))
        if "sampled" in deployment.offers and not os.environ.get("REDBOLT_EVERY_VARIANT"):
            variants = [variants[(number + len(name)) % len(variants)]]
        for engine, callers in variants:
            markers = list(deployment.markers)
            if not markers and (engine, callers) == variants[(number + len(name)) % len(variants)]:
                markers.append("every_case")
            if lock_type.needs == "quorum":
                markers.append("timing")  # by default, a node has 50 ms to answer
            yield pytest.param(
                engine,
                (deployment, lock_type, callers),
                id=f"{deployment.fixture}-{lock_type.name}-{callers}-{engine}",
                marks=[getattr(pytest.mark, marker) for marker in markers],
            )


def rule(needs="locks", fits=lambda lock_type: True):
    """Decorator: run a test on the servers that offer ``needs``, for each type that it ``fits``."""
    return lambda test: pytest.mark.parametrize(
        ("engine_kind", "case"), list(cases(test.__name__, needs, fits))
    )(test)
