"""A result's attributes beside its fields come back, or the first call names them."""

import json
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import cached_property, partial
from threading import Lock
from typing import Any
from urllib.parse import urlparse
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, PrivateAttr, RootModel
from sqlalchemy import ForeignKey, orm
from sqlalchemy.ext.associationproxy import association_proxy

import redbolt
from redbolt import ResultUnavailable
from tests.support import old_release
from tests.support.clients import raw


@dataclass
class Line:
    cents: int

    @cached_property
    def lock(self):
        return Lock()


@dataclass(frozen=True)
class Bill:
    lines: list[Line]

    def __post_init__(self):
        object.__setattr__(self, "total", Decimal(sum(line.cents for line in self.lines)))
        for line in self.lines:
            line.bill = self


class Charge(BaseModel, extra="allow"):
    cents: int
    _reference: Any = None
    _lock: Any = PrivateAttr(default_factory=Lock)
    _notes: Any = PrivateAttr(default_factory=partial(defaultdict, list))


class Numbers(RootModel[list[int]]):
    _reference: Any = None


class Slotted:
    __slots__ = ("_reference",)


@dataclass(slots=True)
class Empty(Slotted):
    pass


def with_reference(value, reference):
    value._reference = reference
    return value


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, valkey.url, name="pay:{order_id}", engine=engine_kind)


def test_attributes_from_post_init_come_back(make_idempotent):
    bill = Bill([Line(1), Line(2)])
    assert bill.lines[0].lock
    pay = make_idempotent(lambda _: bill)
    for result in (pay(), pay()):
        assert result == bill
        assert result.total == Decimal(3)
        assert result.lines[1].bill is result


def test_private_attributes_come_back(make_idempotent):
    values = [Charge(cents=1, note="x"), Numbers([1]), Empty()]
    pay = make_idempotent(lambda index: with_reference(values[index], Line(7)))
    for index in range(len(values)):
        assert pay(index)._reference == pay(index)._reference == Line(7)
    assert pay(0).model_dump() == {"cents": 1, "note": "x"}
    assert pay(0)._notes["new"] == []
    assert not pay(0)._lock.locked()


def test_first_call_names_an_attribute_that_cannot_be_stored(make_idempotent):
    values = [Charge(cents=1), Line(1)]
    pay = make_idempotent(lambda index: with_reference(values[index], Lock()))
    for index, value in enumerate(values):
        with pytest.raises(ResultUnavailable, match=f"{type(value).__name__}._reference would be") as raised:
            pay(index)
        assert raised.value.result is value


def test_first_call_names_an_attribute_with_a_cycle(make_idempotent):
    line = Line(1)
    with pytest.raises(ResultUnavailable, match=r"Line._reference would be lost.* a cycle"):
        make_idempotent(lambda _: with_reference(line, [line]))()


def test_record_cannot_replace_a_class_or_a_method(make_idempotent, valkey):
    attributes = {"values": {"__class__": 1, "model_dump": 1}, "links": {}}
    content = ["Mapping", ["list", ["list", "cents", attributes], ["list", "cents", 1]]]
    record = json.dumps(["class", f"{__name__}:Charge", content, ["list"]])
    raw(valkey, "SET", "redbolt_result:{pay:17}", f"typed::{record}")
    assert make_idempotent()().model_dump() == {"cents": 1}


@pytest.mark.slow
def test_last_release_reads_the_fields_of_a_result_with_attributes(valkey):
    result = [with_reference(value, Bill([])) for value in (Charge(cents=1), Numbers([2]), Line(3), Empty())]
    redbolt.idempotent(valkey.url, "pay")(lambda: result)()
    program = f"""
import dataclasses, pydantic, redbolt
class Charge(pydantic.BaseModel, extra="allow"): cents: int
class Numbers(pydantic.RootModel[list[int]]): pass
Line = dataclasses.make_dataclass("Line", ["cents"])
Empty = dataclasses.make_dataclass("Empty", [])
print(redbolt.idempotent({valkey.url!r}, "pay", node_timeout=10)(lambda: (Charge, Numbers, Line, Empty))())
"""
    expected = b"[Charge(cents=1), Numbers(root=[2]), Line(cents=3), Empty()]"
    assert old_release.run("-c", program).strip() == expected


class Link(BaseModel):
    url: str
    _parts: Any = None
    _opens: Any = None
    _fee: Any = Decimal(0)
    _visits: Any = PrivateAttr(default_factory=Counter)

    def model_post_init(self, _):
        self._parts = urlparse(self.url)
        self._opens = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))


def test_attributes_that_a_model_creates_keep_their_types(make_idempotent):
    link = Link(url="https://shop.example/cart")
    link._fee = Decimal("0.00")
    link._visits["Ann"] += 1
    visit = make_idempotent(lambda _: link)
    for result in (visit(), visit()):
        assert result._parts.netloc == "shop.example"
        assert result._opens.tzinfo == ZoneInfo("Europe/Berlin")
        assert str(result._fee) == "0.00"
        assert (result._visits["Ann"], result._visits["Bob"]) == (1, 0)


class Row(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Tag(Row):
    __tablename__ = "tags"
    word: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    post_id: orm.Mapped[int] = orm.mapped_column(ForeignKey("posts.id"))


class Post(Row):
    __tablename__ = "posts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    tags: orm.Mapped[list[Tag]] = orm.relationship()
    words = association_proxy("tags", "word")


def test_row_whose_association_proxy_was_read_comes_back(make_idempotent):
    post = Post(1, [Tag("new", 1)])
    assert post.words == ["new"]
    assert make_idempotent(lambda _: post)().words == ["new"]


class Groups(defaultdict):
    def __init__(self):
        super().__init__(list)


class Recent(OrderedDict):
    def __init__(self, limit):
        super().__init__()
        self.limit = limit


class Basket(BaseModel):
    _groups: Any = PrivateAttr(default_factory=Groups)
    _recent: Any = PrivateAttr(default_factory=lambda: Recent(5))


def test_mapping_with_its_own_constructor_keeps_its_type(make_idempotent):
    basket = Basket()
    basket._groups["fruit"].append("fig")
    basket._recent["fig"] = 1
    fill = make_idempotent(lambda _: basket)
    for result in (fill(), fill()):
        assert (result._groups["fruit"], result._groups["bread"]) == (["fig"], [])
        assert (result._recent, result._recent.limit) == ({"fig": 1}, 5)
