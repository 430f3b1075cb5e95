"""Which class a stored result of `redbolt.idempotent` comes back as."""

import importlib.util
import json
import sys
from dataclasses import asdict, dataclass, make_dataclass
from enum import Enum
from functools import partial
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import ModuleType
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest
from pydantic import BaseModel, create_model

import redbolt
from redbolt import ResultUnavailable
from redbolt._services.idempotent.result_classes import ResultClasses
from tests.support.clients import raw

if TYPE_CHECKING:
    from decimal import Decimal

State = Enum("State", ["PAID"])


@dataclass
class Item:
    cents: int = 0


@dataclass
class Invoice:
    items: list[Item]
    discount: Decimal | None = None


class Page[T](BaseModel):
    items: list[T]


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, valkey.url, name="pay", engine=engine_kind)


@pytest.fixture
def replay(decorator):
    """Read the result as another process does, with a function that knows nothing of its class."""
    return lambda: decorator()(lambda: pytest.fail("ran again"))()


@pytest.fixture
def store(valkey):
    """Store an object of the class with the given name."""

    def store(name, content=None, **fields):
        if content is None:
            content = ["Mapping", ["list", *(["list", *pair] for pair in fields.items())]]
        raw(valkey, "SET", "redbolt_result:{pay}", "typed::" + json.dumps(["class", name, content]))

    return store


@pytest.fixture
def gateway(monkeypatch):
    """An imported module with its own class ``Item``."""
    module = ModuleType("gateway")
    monkeypatch.setitem(sys.modules, "gateway", module)
    module.Item = make_dataclass("Item", ["cents"], module="gateway")
    return module


@pytest.mark.parametrize("value", [Invoice([Item(1)]), State.PAID, Page[Item](items=[Item(1)])], ids=type)
def test_class_is_restored_although_the_function_does_not_name_it(decorator, replay, value):
    assert decorator()([value].pop)() == replay() == value
    assert type(replay()) is type(value)


def test_annotation_for_type_checkers_does_not_hide_the_other_annotations(decorator, store):
    def pay(amount: Decimal | None = None) -> Invoice: ...

    store("former_module:Item", cents=1)
    assert decorator()(pay)() == Item(1)


def test_class_is_not_replaced_by_a_namesake_that_the_function_names(decorator, gateway):
    def pay():
        return gateway.Item(Item(1).cents)

    assert decorator()(pay)() == decorator()(pay)() == gateway.Item(1)


@pytest.mark.parametrize(("script", "expected"), [("shop.py", "shop"), ("other.py", "__main__")])
def test_script_that_is_also_imported_gets_its_own_class(decorator, store, monkeypatch, script, expected):
    source = "import enum\nState = enum.Enum('State', ['PAID'])\ndef pay(): return State.PAID"
    for name, path in ("__main__", f"./{script}"), ("shop", "shop.py"):
        module = ModuleType(name)
        module.__file__ = path
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))

    store("__main__:State", 1)
    assert decorator()(sys.modules["shop"].pay)() is sys.modules[expected].State.PAID


def test_moved_class_is_restored_until_its_former_module_is_imported(decorator, store, request, engine_kind):
    former = f"former_{engine_kind}"  # classes of earlier tests may still exist, with the module "gateway"
    store(f"{former}:Item", cents=1)
    pay = decorator()(lambda: [Item(cents) for cents in (2,)])
    assert pay() == Item(1)

    gateway = request.getfixturevalue("gateway")
    request.getfixturevalue("monkeypatch").setitem(sys.modules, former, gateway)
    assert pay() == gateway.Item(1)


def test_class_of_redbolt_is_restored_from_its_former_module(replay, store, monkeypatch):
    monkeypatch.delitem(sys.modules, "redbolt.rate_limiter", raising=False)  # a pickle may have created it
    admission = redbolt.Admission(1.5)
    store("redbolt.rate_limiter:Admission", **asdict(admission))
    assert replay() == admission


def test_unknown_class_is_refused_until_it_is_imported(decorator, store, request):
    store("gateway:Item2", cents=1)
    pay = decorator()(lambda: pytest.fail("ran again"))
    with pytest.raises(ResultUnavailable, match=r"not imported the class gateway:Item2.* at start-up"):
        pay()

    gateway = request.getfixturevalue("gateway")
    gateway.Item2 = gateway.Item
    assert pay() == gateway.Item(1)


def test_generic_model_is_restored_before_its_first_use(replay, store):
    store(f"{__name__}:Page[bytes]", items=["list"])
    assert replay() == Page[bytes](items=[])


def test_class_from_a_factory_is_restored_unless_its_name_is_ambiguous(decorator, replay):
    name = f"Model{id(replay)}"
    first = create_model(name, cents=int)(cents=1)
    pay = decorator()([first].pop)
    assert pay() == replay() == first

    second = create_model(name, cents=int)(cents=2)
    assert decorator(name="refund")([second].pop)() == second
    assert pay() == first
    with pytest.raises(ResultUnavailable, match="not imported the class"):
        replay()


@pytest.mark.parametrize(
    "name", ["decimal:Decimal", "builtins:int", "builtins:eval", "pydantic.type_adapter:TypeAdapter", ""]
)
def test_record_cannot_instantiate_another_kind_of_class(replay, store, name):
    store(name, "1")
    with pytest.raises(ResultUnavailable, match="not imported the class"):
        replay()


def test_record_cannot_use_an_unknown_tag(replay, valkey):
    raw(valkey, "SET", "redbolt_result:{pay}", 'typed::["eval","1"]')
    with pytest.raises(ResultUnavailable, match="cannot be decoded"):
        replay()


@pytest.mark.parametrize("module", ["never_imported", "lazily_loaded", "gateway"])
def test_decoding_imports_nothing(replay, store, gateway, tmp_path, monkeypatch, capsys, module):
    (tmp_path / "never_imported.py").write_text("print('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    exec("lazy from never_imported import Receipt", vars(gateway))
    spec = importlib.util.find_spec("never_imported")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    lazy_module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(lazy_module)
    monkeypatch.setitem(sys.modules, "lazily_loaded", lazy_module)

    store(f"{module}:Receipt")
    with pytest.raises(ResultUnavailable, match="not imported the class"):
        replay()
    assert capsys.readouterr().out == ""


@pytest.mark.heavy
def test_sqlalchemy_row_comes_back_detached_without_running_its_validators(decorator):
    from sqlalchemy import ForeignKey, create_engine, inspect, orm

    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class Line(Base):
        __tablename__ = "lines"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)
        order_id: orm.Mapped[int] = orm.mapped_column(ForeignKey("orders.id"), init=False)

    class Order(Base):
        __tablename__ = "orders"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True, init=False)
        cents: orm.Mapped[int]
        lines: orm.Mapped[list[Line]] = orm.relationship()

        @orm.validates("cents")
        def add_fee(self, key, cents):
            return cents + 1

    database = create_engine("sqlite://")
    Base.metadata.create_all(database)
    with orm.Session(database) as session:

        @decorator()
        def create():
            order = Order(cents=100, lines=[Line()])
            session.add(order)
            session.commit()
            return order

        for order in (create(), create()):
            assert (order.id, order.cents, order.lines[0].order_id) == (1, 101, 1)
            assert inspect(order).detached
            assert not inspect(order).modified
    database.dispose()
    assert inspect(decorator(name="unsaved")(Line)()).transient


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """The name of a package that is not imported yet. Its ``api`` exports the class of its ``receipts``."""
    name = f"shop_{uuid4().hex}"
    package = tmp_path / name
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "unrelated.py").touch()
    (package / "api.py").write_text("lazy from .receipts import Receipt")
    (package / "receipts.py").write_text(
        "import dataclasses\n@dataclasses.dataclass\nclass Receipt: cents: int"
    )
    monkeypatch.syspath_prepend(tmp_path)
    yield name
    for module in [module for module in sys.modules if module.startswith(name)]:
        del sys.modules[module]


def function_with(body, package):
    namespace = vars(module_from_spec(ModuleSpec(f"{package}.views", None))).copy()
    exec(f"def pay():\n {body}\n raise AssertionError('ran again')", namespace)
    return namespace["pay"]


@pytest.mark.every_case
@pytest.mark.parametrize(
    "body",
    [
        "from SHOP.receipts import Receipt",
        "import SHOP.receipts as receipts",
        "from . import receipts",
        "import not_installed; from .api import Receipt",
        "def build(): from .receipts import Receipt",
        "from . import unrelated; from .receipts import Receipt",
    ],
)
def test_class_that_the_function_imports_is_restored(decorator, store, shop, body):
    store(f"{shop}.receipts:Receipt", cents=42)
    assert decorator()(function_with(body.replace("SHOP", shop), shop))().cents == 42
    assert f"{shop}.unrelated" not in sys.modules


def test_record_cannot_import_a_module_that_the_function_does_not_name(decorator, store, shop):
    store(f"{shop}.receipts:Receipt", cents=42)
    with pytest.raises(ResultUnavailable, match="not imported the class"):
        decorator()(function_with(f"import {shop}", shop))()
    assert f"{shop}.receipts" not in sys.modules


class Envelope[T](BaseModel):
    content: T


def test_loaded_generic_model_needs_none_of_the_functions_imports(shop):
    classes = ResultClasses(function_with(f"import {shop}.unrelated", shop))
    assert classes.find(f"{__name__}:Envelope[Unused]") is Envelope
    assert shop not in sys.modules
