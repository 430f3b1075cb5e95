"""In the long run, a reservation that has ended costs the server neither memory nor commands."""

import json

import pytest

from redbolt import OrderEnded
from tests.services.stock.helpers import HOLDS_KEY, STATES_KEY, assert_raises, expire, log_entries
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.monitor import Monitor

pytestmark = each_api


def commands_per_sale(stock, server):
    """Return the fewest commands that any of five sales runs. One sale per second does extra cleanup."""
    stock.take({"grain": 1})
    counts = []
    with Monitor(server) as monitor:
        for _ in range(5):
            stock.take({"grain": 1})
            counts.append(sum(arguments[0].startswith(".") for arguments in monitor.seen()))
    return min(counts)


def articles_with_state(server):
    return {field.decode() for field in raw(server, "HKEYS", STATES_KEY)} - {""}


def abandon(stock, seats, **options):
    """Reserve each of these seats, and let all the reservations expire."""
    stock.add(dict.fromkeys(seats, 1))
    for seat in seats:
        stock.reserve({seat: 1}, id=seat, **options)
    expire(stock, *seats)


def sell_something_else(stock, clock, sales):
    """Make some sales, each more than a second after the last."""
    stock.add({"grain": sales})
    for _ in range(sales):
        clock(1.1)
        stock.take({"grain": 1})


@pytest.mark.parametrize("end", ["cancel", "release", "confirm", "change", "expire"])
@pytest.mark.parametrize("has_another", [False, True], ids=["alone", "beside an open one"])
def test_a_huge_reservation_does_not_slow_later_sales(new_stock, valkey, end, has_another):
    stock = new_stock()
    stock.add({"grain": 2_000_000, "salt": 1})
    if has_another:
        stock.reserve({"grain": 1}, id="small")
    baseline = commands_per_sale(stock, valkey)

    stock.reserve({"grain": 1_000_000}, id="huge")
    assert commands_per_sale(stock, valkey) > baseline

    if end == "expire":
        expire(stock, "huge")
    elif end == "change":
        stock.change("huge", {"salt": 1})
    else:
        getattr(stock, end)("huge")
    assert commands_per_sale(stock, valkey) == baseline


def test_reservations_that_were_ended_leave_only_records_that_expire(new_stock, valkey):
    stock = new_stock()
    ends = ["confirm", "release", "cancel"]
    stock.add(dict.fromkeys(ends, 5))
    for end in ends:
        stock.reserve({end: 5}, id=end)
        getattr(stock, end)(end)

    persistent_keys = {key.decode() for key in raw(valkey, "KEYS", "*") if raw(valkey, "TTL", key) < 0}
    assert persistent_keys == {f"stock:{end}" for end in ends}


@pytest.mark.parametrize("options", [{}, {"customer": "ann"}], ids=["anonymous", "of a customer"])
@pytest.mark.slow
def test_sales_of_other_items_sweep_expired_reservations(new_stock, valkey, clock, options):
    stock = new_stock()
    seats = [f"seat-{number}" for number in range(120)]
    abandon(stock, seats, **options)
    assert articles_with_state(valkey) == set(seats)

    sell_something_else(stock, clock, 10)

    assert not raw(valkey, "EXISTS", HOLDS_KEY)
    assert not articles_with_state(valkey)
    assert raw(valkey, "MGET", *[f"stock:{seat}" for seat in seats]) == [b"1"] * len(seats)
    assert assert_raises(OrderEnded, stock.confirm, seats[0]).state == "expired"


def test_sweep_skips_open_reservations_and_keeps_them(new_stock, valkey, clock):
    stock = new_stock()
    held = {f"a-{number:03}": 1 for number in range(250)}
    stock.add(held)
    stock.reserve(held, id="open", ttl="1h")
    abandon(stock, ["z-000"])

    sell_something_else(stock, clock, 10)

    assert articles_with_state(valkey) == set(held)
    assert stock.counts([*held, "z-000"]) == dict.fromkeys(held, (0, 1)) | {"z-000": (1, 0)}


def test_swept_reservation_is_logged_once(new_stock, valkey, clock):
    stock = new_stock(log="changes")
    abandon(stock, ["a", "b"])

    sell_something_else(stock, clock, 5)

    returned = [json.loads(entry["cart"]) for entry in log_entries(valkey) if entry["event"] == "expire"]
    assert returned == [{"a": 1}, {"b": 1}]


def test_item_is_not_swept_while_its_lock_is_held(new_stock, valkey, clock):
    stock = new_stock(lock="lock:{article}", blocking_timeout=0)
    abandon(stock, ["seat"])

    raw(valkey, "SET", "lock:seat", "token")
    sell_something_else(stock, clock, 5)
    assert raw(valkey, "GET", "stock:seat") == b"0"

    raw(valkey, "DEL", "lock:seat")
    sell_something_else(stock, clock, 5)
    assert raw(valkey, "GET", "stock:seat") == b"1"


def test_corrupt_count_found_by_the_sweep_does_not_stop_sales(new_stock, valkey, clock):
    stock = new_stock()
    abandon(stock, ["damaged", "sound"])
    raw(valkey, "SET", "stock:damaged", "text")

    sell_something_else(stock, clock, 5)

    assert raw(valkey, "MGET", "stock:damaged", "stock:sound", "stock:grain") == [b"text", b"1", b"0"]
