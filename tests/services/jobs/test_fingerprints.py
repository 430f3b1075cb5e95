"""Fingerprints are the same for equal arguments, and differ otherwise."""

from dataclasses import make_dataclass
from datetime import datetime
from decimal import Decimal
from hashlib import sha256
from http import HTTPStatus
from uuid import UUID

import pytest
from pydantic import create_model
from starlette.datastructures import QueryParams

from redbolt._services.idempotent.fingerprints import fingerprint_maker


def digest(*args, of=True, **kwargs):
    return fingerprint_maker(of, lambda value, other=None: None)(args, kwargs)


def test_fingerprints_are_equal_exactly_for_equal_data():
    groups = [
        [200, 200.0, Decimal("200.00"), HTTPStatus.OK],
        [0, -0.0],
        [10**20, 1e20],
        [float("nan"), float("nan")],
        [[1, 2], (1, 2)],
        [{1: 2, "a": 3}, {"a": 3, 1: 2}],
        [{0, 8}, frozenset([8, 0])],
        [UUID(int=1), str(UUID(int=1))],
        map(datetime.fromisoformat, ["2026-01-01T08:00+08:00", "2026-01-01T00:00Z"]),
        [{"a": 1}, make_dataclass("Data", ["a"])(1), create_model("Model", a=(int, ...))(a=1)],
        *zip([None, "None", True, 1, -1, 20, "1", b"1", [2, 1], ["a", "b"], ["a,sb"], [], {}, set()]),
        *zip([10**40, 10**40 + 1, Decimal("1e999999"), QueryParams("a=1&a=2"), QueryParams("a=2")]),
    ]
    digests = [set(map(digest, group)) for group in groups]
    assert {len(group) for group in digests} == {1}
    assert len(set().union(*digests)) == len(groups)


def test_stored_fingerprints_stay_valid():
    text = b"None,[4200,15e0,{s1:a=b61},<True>]"
    assert digest([4200, 1.5, {"a": b"a"}, {True}]).decode() == sha256(text).hexdigest()[:32]


@pytest.mark.parametrize("of", ["value", ["value"], lambda value, other=None: value])
def test_fingerprint_covers_only_the_selected_arguments(of):
    assert digest(1, object(), of=of) == digest(value=1, of=of) != digest(2, of=of)


def test_fingerprint_of_an_arbitrary_object_raises_type_error():
    with pytest.raises(TypeError, match="type object has no fingerprint"):
        digest([object()])


def test_fingerprint_covers_every_kind_of_parameter():
    make = fingerprint_maker(True, lambda a, /, b=2, *more, c=3, **rest: None)
    assert make((1,), {}) == make((1, 2), {"c": 3}) == make((1,), {"c": 3, "b": 2})
    calls = [
        (args, kwargs)
        for args in [(1,), (2, 1), (1, 2, 3), (1, 2, 4)]
        for kwargs in [{}, {"c": 1}, {"a": 1}, {"a": 2}]
    ]
    assert len({make(*call) for call in calls}) == len(calls)
