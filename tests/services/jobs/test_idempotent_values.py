"""The IDs, results and models that applications give to `redbolt.idempotent`."""

import asyncio
import json
import pickle
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial
from ipaddress import ip_address, ip_interface
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID, uuid4

import cloudpickle
import numpy as np
import pydantic.dataclasses
import pytest
from pydantic import (
    BaseModel,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_validator,
)

import redbolt
from redbolt import FingerprintMismatch, ResultUnavailable
from redbolt._services.names.naming import name_maker
from tests.support import old_release
from tests.upgrade.samples import payments

Shop = Enum("Shop", {"EU": "eu"}, type=str)
State = Enum("State", {"PAID": 1})
carrier = SimpleNamespace(Parcel=make_dataclass("Parcel", ["grams"]))


class Method(BaseModel):
    currency: str = "EUR"


class Card(Method):
    number: str


class Payment(BaseModel, extra="allow"):
    method: Method = Method()
    account: str = Field("ada", exclude=True)
    tags: list[str] = Field(default_factory=list)


class Stamped(BaseModel):
    id: UUID = Field(default_factory=uuid4)

    @computed_field
    def label(self) -> str:
        return self.id.hex


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    state: State


class Receipt(BaseModel, frozen=True):
    number: int = Field(0, alias="receiptNumber")
    payment: Payment
    lines: dict[int, tuple[Line, ...]]
    link: HttpUrl
    code: SecretStr

    @field_validator("number")
    @classmethod
    def changes_each_time(cls, number):
        return number + 1


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, valkey.url, name="pay:{order_id}", engine=engine_kind)


def test_a_missing_id_is_refused(make_idempotent):
    for name, value in [
        *(("pay:{order_id}", value) for value in (None, "", b"", SecretStr(""))),
        ("pay:{order_id!r:>9}", ""),
        ("pay:{order_id.key}", SimpleNamespace(key=None)),
        (lambda order: f"pay-{order}", None),
        (lambda order: f"pay:{order}", ""),
        (lambda headers: f"pay:{headers.get('key')}:eu", {}),
    ]:
        with pytest.raises(ValueError, match="without an ID"):
            make_idempotent(pytest.fail, name=name)(value)
    with pytest.raises(ValueError, match="without an ID"):
        make_idempotent(pytest.fail)(order_id="")


class NAType:
    """Prints like ``pandas.NA``, and has no truth value either."""

    def __repr__(self):
        return "<NA>"

    def __bool__(self):
        raise TypeError("boolean value of NA is ambiguous")


NANS = float("nan"), np.float32("nan"), np.datetime64("NaT", "s"), Decimal("NaN"), Decimal("sNaN"), NAType()


def test_nan_is_refused_as_an_id(make_idempotent):
    for name, argument in [
        ("pay:{order_id}", lambda nan: nan),
        ("pay:{order_id[id]!r:>30}", lambda nan: {"id": nan}),
        (lambda order: f"pay-{order}-eu", lambda nan: nan),
        (lambda order: f"pay{order}".encode(), lambda nan: nan),
        (lambda row: f"pay:{row['id']}", lambda nan: {"id": nan, "customer": "Hernan"}),
        (lambda row: f"pay:{row.id}", lambda nan: SimpleNamespace(id=nan)),
        (lambda row: f"pay:{row[0]}", lambda nan: np.array([nan, "Nan"], dtype=object)),
    ]:
        pay = make_idempotent(pytest.fail, name=name)
        for nan in NANS:
            with pytest.raises(ValueError, match="without an ID"):
                pay(argument(nan))
    with pytest.raises(ValueError, match="without an ID"):
        pay(np.array(["NaT"], dtype="datetime64[s]"))


@pytest.mark.parametrize("name", ["pay:{row[id]}", lambda row: f"pay:{row['id']}"])
def test_nan_beside_a_valid_id_is_accepted(name):
    name_of = name_maker(name, lambda row: 0, needs_ids=True)
    for valid in ("nan", "NaT", "<NA>", "Hernan", "a-nan-b", 17.0, np.int64(17), Decimal(0), float("inf")):
        assert name_of(({"id": valid, "others": NANS},), {}) == f"pay:{valid}"
    assert name_maker(name, lambda row: 0)(({"id": float("nan")},), {}) == "pay:nan"  # `locked` allows this


@pytest.mark.parametrize(
    ("name", "expected"),
    [(lambda row: f"fill-nan:{row['id']}", "fill-nan:7"), (lambda row: row["mail"][:-4], "hernan")],
)
def test_name_that_merely_has_the_letters_of_nan_is_accepted(name, expected):
    row = {"id": 7, "mail": "hernan@a.b", "discount": float("nan")}
    assert name_maker(name, lambda row: 0, needs_ids=True)((row,), {}) == expected


def test_class_named_only_in_inner_code_is_restored(decorator):
    def by_generator(order_id):
        return next(Line(Decimal(price), None) for price in (1,))

    async def by_inner_function(order_id):
        def build():
            return [Line(Decimal(price), None) for price in (1,)]

        return build()

    assert decorator()(by_generator)(1) == Line(Decimal(1), None)
    assert asyncio.run(decorator()(by_inner_function)(2)) == [Line(Decimal(1), None)]


def test_field_annotation_may_need_a_name_that_only_inner_code_uses(decorator):
    """The module of this dataclass lacks the name ``carrier``, as if it were imported under TYPE_CHECKING."""
    shipment = make_dataclass("Shipment", [("parcels", "tuple[carrier.Parcel, ...]")])
    shipment.__module__ = "shipments"

    def ship(order_id):
        return shipment(tuple(carrier.Parcel(grams) for grams in (300,)))

    assert decorator()(ship)(1) == shipment((carrier.Parcel(300),))


@pytest.mark.parametrize("options", [{}, {"slots": True, "frozen": True}], ids=["plain", "slots-frozen"])
def test_field_added_to_a_dataclass_gets_its_default(decorator, options):
    def deploy(*added):
        item = make_dataclass("Item", [("count", int, 0), *added], **options)
        order = make_dataclass("Order", ["items", *added], **options)
        return decorator()(lambda order_id: order([item(3)])), order([item(3)])

    deploy()[0](17)
    pay, expected = deploy(("zone", str, "eu"), ("notes", list, field(default_factory=list)))

    assert pay(17) == expected
    assert pay(17).notes is not pay(17).notes


def test_field_added_to_a_pydantic_dataclass_gets_its_default(decorator):
    bill = make_dataclass("Bill", ["number"])
    decorator()(lambda order_id: bill(1))(17)

    @pydantic.dataclasses.dataclass
    class Bill:
        number: int
        zone: str = Field("eu")
        notes: list = Field(default_factory=list)

    Bill.__qualname__ = "Bill"
    assert decorator()(lambda order_id: Bill(2))(17) == Bill(1)


def test_zero_false_and_the_string_none_are_valid_ids(make_idempotent, decorator):
    pay = make_idempotent()
    assert [pay(value) for value in (0, False, "None", 0)] == [1, 2, 3, 1]
    assert make_idempotent(name=lambda order: f"pay:{order or 'all'}")(None) == 4
    assert make_idempotent(name=lambda order: f"pay:{order}")("None") == 3
    assert name_maker("a:{b}:{c}", lambda b, c: 0)((None, ""), {}) == "a:None:"  # `locked` allows this
    with pytest.raises(ValueError, match="without an ID"):
        decorator()(lambda order_id: 1)("")


@pytest.mark.parametrize("name", ["a:{key}", "a:{key!r}", lambda key: f"a:{key}"])
def test_name_containing_a_masked_secret_is_refused(name):
    name_of = name_maker(name, lambda key: 0)
    with pytest.raises(ValueError, match="mask of a secret"):
        name_of((SecretStr("x"),), {})
    assert "*" * 10 in name_of(("*" * 10,), {})


def test_enum_or_bytes_in_a_name_warns_once_and_is_formatted_unchanged(caplog):
    for index, (value, warnings) in enumerate(
        [
            (Shop.EU, 1),
            (State.PAID, 1),
            (b"17", 1),
            (StrEnum("Zone", ["eu"]).eu, 0),
            (uuid4(), 0),
            ("b'1'", 0),
        ]
    ):
        function = partial(lambda key: f"a:{key}")
        function.__qualname__ = f"spelling{index}"
        for name in (f"a:{{spelling[{index}]}}", function):
            caplog.clear()
            name_of = name_maker(name, lambda spelling: 0)
            argument = value if name is function else {index: value}
            assert name_of((argument,), {}) == name_of((argument,), {}) == f"a:{value}"
            assert len(caplog.records) == warnings


def test_two_functions_with_the_same_name_template_log_one_warning(valkeys, caplog):
    def charge(order_id): ...
    async def ship(order): ...

    start, url = uuid4().hex, valkeys[0].url
    for _ in range(2):
        redbolt.idempotent(url, start + ":{order_id}")(charge)
    redbolt.idempotent(valkeys[1].url, start + ":{order}")(ship)
    redbolt.idempotent(url, start + ":{order}", prefix="other:")(ship)
    redbolt.idempotent(url, start + ":{order}:ship")(ship)
    assert "same name" not in caplog.text
    for _ in range(2):
        redbolt.idempotent(url, start + ":{order.id}", blocking_timeout=5)(ship)
    assert caplog.text.count("ship are idempotent under the same name") == 1


def test_standard_library_types_round_trip_as_results(make_idempotent):
    values = [Decimal("1.10"), datetime.now(UTC), date.min, time(1), timedelta(-1, 2, 3), uuid4(), Path("a")]
    values += [b"\xff", {1}, frozenset([(1,)]), ip_address("::1"), ip_interface("192.0.2.1/24")]
    values += [{(1, 2): ["class", None], date.max: [], "list": (1.5, "\ud800")}]
    for index, value in enumerate(values):
        pay = make_idempotent({index: {"detail": value}}.pop)
        assert repr(pay(index)) == repr(pay(index)) == repr({"detail": value})


def test_results_are_restored_as_the_classes_that_the_function_references(decorator):
    receipt = Receipt(
        receiptNumber=7,
        payment=Payment(method=Card(number="1"), account="bob", note="extra"),
        lines={1: (Line(Decimal("0.10"), State.PAID),)},
        link="https://shop.example/7",
        code="1234",
    )
    results = {1: [receipt]}

    @decorator()
    def annotated(order_id) -> list[Receipt] | None:
        return results.pop(order_id)

    @decorator()
    def in_body(order_id):
        return RootModel[list[int]]([1]) if order_id == 3 else Line(Decimal(1), State.PAID)

    assert annotated(1) == annotated(1) == [receipt]
    assert annotated(1)[0].model_dump(exclude_unset=True) == receipt.model_dump(exclude_unset=True)
    assert in_body(2) == in_body(2) == Line(Decimal(1), State.PAID)
    assert in_body(3).root == [1]
    assert decorator()(lambda order_id: None)(2) == Line(Decimal(1), State.PAID)


def test_result_unavailable_does_not_expose_the_result_of_a_nested_call(decorator):
    inner = decorator(name="inner")(object)
    with pytest.raises(ResultUnavailable) as caught:
        decorator(name="outer")(lambda: inner())()
    assert not hasattr(caught.value, "result")


@pytest.mark.parametrize("codec", [None, json])
def test_model_fingerprint_depends_only_on_data_supplied_by_the_caller(make_idempotent, codec):
    def field(kind, value):
        return create_model("Model", field=(kind, ...))(field=value)

    filled = Payment()
    filled.tags.append("a")
    pay = make_idempotent(fingerprint=True, codec=codec)
    for index, (first, other) in enumerate(
        [
            (Payment(method=Card(number="1")), Payment(method=Card(number="2"))),
            (field(Method, Method()), field(Method, Card(number="1"))),
            (field(Method, Card(number="1")), field(Method, Method())),
            (Payment(), Payment(account="bob")),
            (Payment(), Payment(note=1)),
            (Payment(), filled),
            (Stamped(id=uuid4()), Stamped(id=uuid4())),
            (field(HttpUrl, "https://a.example"), field(HttpUrl, "https://b.example")),
            (field(list[SecretStr], ["a"]), field(list[SecretStr], ["b"])),
            (field(complex, 2j), field(complex, 1j)),
            (ip_address("::1"), ip_address("::2")),
        ]
    ):
        assert pay(index, more=first) == pay(index, more=first)
        with pytest.raises(FingerprintMismatch):
            pay(index, more=other)
    assert pay("made", more=[Stamped()]) == pay("made", more=[Stamped()])
    assert pay("default", more=Payment()) == pay("default", more=Payment(account="ada", tags=[]))
    helper = create_model("Model", session=(Any, Field(exclude=True)))
    assert pay("helper", more=helper(session=object())) == pay("helper", more=helper(session=object()))


@pytest.mark.slow
@pytest.mark.optional
def test_the_last_release_shares_names_fingerprints_and_results(valkey):
    program = f"from {payments.__name__} import *; print(*pay_with_each({valkey.url!r}, 'old'))"
    old = old_release.run("-c", program).decode().split()

    assert old == payments.pay_with_each(valkey.url, "new") == ["old"] * 4 + ["1"]


def test_decorated_function_can_be_pickled_with_cloudpickle(decorator, valkey):
    for decorate in (decorator(fingerprint=True), redbolt.locked(valkey.url, "pay:{order_id}")):
        pay = decorate(lambda order_id: Decimal(order_id))
        assert pay(order_id=1) == 1
        assert pickle.loads(cloudpickle.dumps(pay))(order_id=2) == 2
