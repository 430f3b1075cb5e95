"""A `Stock` refuses a call with invalid input entirely, and names the offending item."""

from decimal import Decimal

import pytest

from redbolt import SetupError
from tests.services.stock.helpers import assert_raises, dump_keys
from tests.support.actors import each_api
from tests.support.clients import raw

pytestmark = each_api


@pytest.fixture
def stock(new_stock):
    """A stock with the orders "sold" and "held"."""
    stock = new_stock()
    stock.add({"chair": 9, "lamp": 9})
    stock.take({"chair": 2, "lamp": 2}, id="sold")
    stock.reserve({"chair": 2, "lamp": 2}, id="held")
    return stock


@pytest.fixture
def calls(stock):
    """Each call that takes a cart, by its name."""
    return {
        "add": lambda cart: stock.add(cart, id="new"),
        "take": lambda cart: stock.take(cart, id="new"),
        "reserve": lambda cart: stock.reserve(cart, id="new"),
        "change": lambda cart: stock.change("held", cart),
        "refund": lambda cart: stock.refund("sold", cart, id="new"),
        "set": lambda cart: stock.set(cart, id="new"),
    }


def test_invalid_quantity_error_names_the_item(calls, valkey):
    before = dump_keys(valkey)

    for name, call in calls.items():
        for quantity in 1.0, float("nan"), "1,200", True, None, [1]:
            assert "'lamp'" in str(assert_raises(TypeError, call, {"chair": 1, "lamp": quantity}))
        for text in "2.5", "1." + "0" * 40 + "1", "NaN", "sNaN", "Infinity":
            error = assert_raises(TypeError, call, {"chair": 1, "lamp": Decimal(text)})
            assert "'lamp' must be a whole number" in str(error)
        for quantity in (
            -1 if name == "set" else 0,
            -3,
            10**15 + 1,
            10**5000,
            Decimal(-3),
            Decimal("1e999999999"),
        ):
            assert "'lamp'" in str(assert_raises(ValueError, call, {"chair": 1, "lamp": quantity}))

    assert dump_keys(valkey) == before


def test_integral_decimal_is_accepted_as_a_quantity(stock):
    two = {"desk": Decimal("2.00")}
    assert stock.set({"desk": Decimal("1E+1")}) == {"desk": 10}
    assert stock.add(two) == {"desk": 12}
    assert stock.take(two, id="order") == {"desk": 10}
    assert stock.take({"desk": 2}, id="order") == {"desk": 10}  # the same cart, so this is a retry
    assert stock.refund("order", two) == {"desk": 12}
    assert stock.reserve(two, id="cart", customer="ann", limit=Decimal(3)) == {"desk": 10}
    assert stock.change("cart", {"desk": Decimal(1)}) == {"desk": 11}
    assert stock.adjust({"desk": Decimal(-4)}) == {"desk": 7}


def test_invalid_item_name_is_shown_in_the_error(calls, stock, valkey):
    before = dump_keys(valkey)
    articles = [
        (1.5, TypeError, "1.5"),
        (None, TypeError, "None"),
        ("", ValueError, "''"),
        ("x" * 4097, ValueError, "'xxx"),
        ("é" * 2049, ValueError, "'ééé"),
    ]

    for article, kind, shown in articles:
        for call in calls.values():
            message = str(assert_raises(kind, call, {"chair": 1, article: 1}))
            assert shown in message
            assert len(message) < 300
        assert_raises(kind, stock.counts, ["chair", article])
        assert_raises(kind, stock.reservations, article)

    assert dump_keys(valkey) == before


def test_a_bad_cart_changes_nothing(calls, valkey):
    before = dump_keys(valkey)
    carts = [
        ({}, ValueError, "from 1 to 1000 items"),
        (dict.fromkeys(range(1001), 1), ValueError, "from 1 to 1000 items"),
        ({f"{number:200}": 1 for number in range(1000)}, ValueError, "too long"),
        ({7: 1, "7": 1}, ValueError, "'7' is in the cart twice"),
        (["chair"], TypeError, "such as"),
    ]

    for cart, kind, text in carts:
        for call in calls.values():
            assert text in str(assert_raises(kind, call, cart))

    assert dump_keys(valkey) == before


def test_a_bad_id_changes_nothing(stock, valkey):
    before = dump_keys(valkey)
    one = {"chair": 1}

    for id, kind in ("", ValueError), ("x" * 4097, ValueError), (1.5, TypeError), (True, TypeError):
        assert "id must" in str(assert_raises(kind, stock.release, id))
        assert "id must" in str(assert_raises(kind, stock.order, id))
        assert "id must" in str(assert_raises(kind, stock.change, id, one))
        assert "id must" in str(assert_raises(kind, stock.set, one, id=id))
        assert "id must" in str(assert_raises(kind, stock.refund, "sold", one, id=id))
        assert "order must" in str(assert_raises(kind, stock.refund, id, one))

    assert dump_keys(valkey) == before


def test_counts_rejects_a_single_item_instead_of_a_list(stock):
    for articles in "chair", b"chair", 7, None:
        assert "a list such as" in str(assert_raises(TypeError, stock.counts, articles))


@pytest.mark.parametrize("command", [("SET", "stock:lamp", "five"), ("HSET", "stock:lamp", "a", 5)], ids=str)
def test_error_names_the_key_that_holds_no_count(calls, stock, valkey, command):
    raw(valkey, "DEL", "stock:lamp")
    raw(valkey, *command)
    before = dump_keys(valkey)

    errors = [assert_raises(SetupError, call, {"chair": 1, "lamp": 1}) for call in calls.values()]
    errors.append(assert_raises(SetupError, stock.change, "held", {"chair": 1}))
    errors.append(assert_raises(SetupError, stock.release, "held"))
    errors.append(assert_raises(SetupError, stock.counts, ["chair", "lamp"]))

    assert {str(error) for error in errors} == {"key 'stock:lamp' does not hold a count. Nothing was changed"}
    assert dump_keys(valkey) == before


def test_overflow_error_of_a_refund_change_or_release_names_the_item(stock, valkey):
    raw(valkey, "SET", "stock:lamp", 45 * 10**14)
    before = dump_keys(valkey)

    errors = [
        assert_raises(ValueError, stock.refund, "sold", {"chair": 1, "lamp": 1}),
        assert_raises(ValueError, stock.change, "held", {"chair": 1}),
        assert_raises(ValueError, stock.release, "held"),
    ]

    assert all("'lamp' would exceed" in str(error) for error in errors)
    assert dump_keys(valkey) == before
