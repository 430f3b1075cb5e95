"""`redbolt stock` shows counts, reservations and orders, and sets a count."""

import json
import os
import subprocess
import sys
import time
from datetime import datetime

import pytest
from click.testing import CliRunner
from redis import Redis

import redbolt
from redbolt._cli.commands import cli
from tests.support.clients import eventually, raw

EVERY_COMMAND = ["show chair", "reservations chair", "order sale", "set chair 1 --yes"]


@pytest.fixture
def stock(valkey):
    """Ten chairs, of which two are sold and three are reserved."""
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": 10, "lamp": 4})
    stock.take({"chair": 2, "lamp": 1}, id="sale", customer="ann")
    stock.reserve({"chair": 2}, id="later", ttl="2h")
    stock.reserve({"chair": 1}, id="sooner", ttl="1h", customer="bob")
    return stock


@pytest.fixture
def call(valkey):
    def run(*words, **options):
        runner = CliRunner(env={"REDBOLT_NODE": valkey.url})
        return runner.invoke(cli, ["stock", *words], catch_exceptions=False, **options)

    return run


def rows(result):
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_show(call, stock):
    done = call("show", "chair", "sofa")
    assert done.exit_code == 0
    assert done.stdout == "'chair'  5 available, 3 reserved\n'sofa'  0 available, 0 reserved\n"
    assert rows(call("show", "chair", "--json")) == [{"article": "chair", "available": 5, "reserved": 3}]


def test_reservations(call, stock):
    sooner, later = rows(call("reservations", "chair", "--json"))
    until = sooner.pop("until")
    assert sooner == {"id": "sooner", "state": "reserved", "cart": {"chair": 1}, "customer": "bob"}
    assert datetime.fromisoformat(until).timestamp() == pytest.approx(time.time() + 3600, abs=300)
    assert later["id"] == "later"

    first_line = call("reservations", "chair").stdout.splitlines()[0]
    assert first_line == f"'sooner'  reserved until {until}, customer 'bob': 1 of 'chair'"

    none = call("reservations", "lamp")
    assert (none.exit_code, none.stdout) == (0, "")


def test_an_order_in_each_state(call, stock):
    stock.release("later")
    stock.extend("sooner", "1ms")
    eventually(lambda: stock.order("sooner").state == "expired")

    sold = call("order", "sale")
    assert sold.exit_code == 0
    assert sold.stdout == "'sale'  sold, customer 'ann': 2 of 'chair', 1 of 'lamp'\n"
    assert call("order", "later").stdout == "'later'  cancelled\n"
    assert call("order", "sooner").stdout.startswith("'sooner'  expired at 2")


def test_an_unknown_order(call):
    done = call("order", "other", "--json")
    assert done.exit_code == 1
    assert rows(done) == [{"id": "other", "state": "unknown", "cart": {}, "customer": None, "until": None}]
    assert call("order", "other").stdout.startswith("'other'  unknown")


def test_set_keeps_the_reservations(call, stock):
    done = call("set", "chair", "40", "--yes")
    assert (done.exit_code, done.stdout) == (0, "'chair'  set to 40, 37 available\n")
    assert stock.counts(["chair"]) == {"chair": (37, 3)}
    assert rows(call("set", "chair", "0", "-y", "--json")) == [
        {"article": "chair", "count": 0, "available": 0}
    ]


def test_adjust_takes_a_negative_number(call, stock):
    before = stock.available("chair")
    assert rows(call("adjust", "chair", "-3", "--yes", "--json", "--id", "till")) == [
        {"article": "chair", "difference": -3, "available": before - 3}
    ]
    refused = call("adjust", "chair", "-999", "-y")
    assert (refused.exit_code, stock.available("chair")) == (1, before - 3)
    assert "of 'chair'" in refused.output


@pytest.mark.parametrize(
    "words",
    ["--dry-run 5 -y", "-y --dry-run -5", "--force=1 5 -y", "-f 5 -y", "-yf 5", "-3x 5 -y", "-y -f -- 5"],
)
def test_adjust_refuses_an_unknown_option_and_changes_nothing(call, valkey, words):
    done = call("adjust", *words.split())
    assert (done.exit_code, raw(valkey, "KEYS", "*")) == (2, [])
    assert "No such option" in done.output


@pytest.mark.parametrize(
    ("words", "article", "left"),
    [
        ("-y -- --dry-run -3", "--dry-run", 7),
        ("-y -- -y +2", "-y", 12),
        ("-y chair -- -3", "chair", 7),
        ("chair --id -1 -y -3", "chair", 7),
        ("chair -3 --id --odd -y", "chair", 7),
        ("-7 -3 -y", "-7", 7),
        ("- -1_0 -y", "-", 0),
    ],
)
def test_adjust_accepts_arguments_that_begin_with_a_dash(call, valkey, words, article, left):
    stock = redbolt.Stock(valkey.url)
    stock.add({article: 10})
    assert (call("adjust", *words.split()).exit_code, stock.available(article)) == (0, left)


@pytest.mark.parametrize("words", EVERY_COMMAND)
def test_an_unknown_option_in_place_of_a_name_is_refused(call, words):
    command, _, *rest = words.split()
    done = call(command, "--dry-run", *rest)
    assert (done.exit_code, "No such option" in done.output) == (2, True)


def test_set_without_a_terminal_says_what_to_do(call, stock):
    done = call("set", "chair", "40", input="y\n")
    assert done.exit_code == 2
    assert "add --yes" in done.output
    assert stock.available("chair") == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "answer", "outcome", "code", "available"),
    [
        ("40", b"y\n", "37 will be available", 0, 37),
        ("1", b"\n", "the reservations will lack 2", 1, 5),
    ],
)
def test_set_asks_on_a_terminal(valkey, stock, count, answer, outcome, code, available):
    command = [sys.executable, "-m", "redbolt", "stock", "set", "chair", count, "--node", valkey.url]
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, answer)
        done = subprocess.run(
            command, stdin=terminal, capture_output=True, text=True, timeout=60, check=False
        )
    finally:
        os.close(keyboard)
        os.close(terminal)

    assert "'stock:chair' has 5 available, 3 reserved" in done.stderr
    assert f"Set it to {count}, so that {outcome}?" in done.stderr
    assert done.returncode == code
    assert stock.available("chair") == available


def test_a_repeated_recount_does_not_undo_a_sale(call, stock, valkey):
    recount = "set", "chair", "40", "--yes", "--id", "recount", "--keep", "72h"
    call(*recount)
    stock.take({"chair": 7})
    assert call(*recount).exit_code == 0
    assert stock.available("chair") == 30

    with Redis.from_url(valkey.url) as client:
        [record] = client.keys("*:order:recount")
        assert client.ttl(record) > 71 * 3600


def test_the_id_of_another_call_is_refused(call, stock):
    done = call("set", "chair", "40", "--yes", "--id", "sale")
    assert done.exit_code == 1
    assert "use a new id" in done.output
    assert stock.available("chair") == 5


def test_prefix_and_log(call, stock, valkey):
    call("set", "chair", "8", "--yes", "--prefix", "outlet:", "--log", "changes")
    assert call("show", "chair", "--prefix", "outlet:").stdout == "'chair'  8 available, 0 reserved\n"
    assert stock.available("chair") == 5

    with Redis.from_url(valkey.url, decode_responses=True) as client:
        [(_, entry)] = client.xrange("changes")
    assert (entry["event"], entry["cart"]) == ("set", '{"chair":8}')


def test_set_waits_for_the_lock(call, stock, valkey):
    recount = "set", "chair", "40", "--yes", "--lock", "lock:{article}", "--wait", "50ms"
    raw(valkey, "SET", "lock:chair", "other-code")
    assert call(*recount).exit_code == 75
    assert stock.available("chair") == 5

    raw(valkey, "DEL", "lock:chair")
    assert call(*recount).exit_code == 0
    assert stock.available("chair") == 37


def test_set_says_that_no_replica_has_confirmed_it(call):
    done = call("set", "chair", "40", "--yes", "--replicas", "1")
    assert done.exit_code == 69
    assert "a failover can lose it" in done.output


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_names_cannot_control_the_terminal(call, valkey, form):
    name = "a\x1b[2J\x9b31m\x07\r\n\u202eb"
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": 1, name: 1})
    stock.reserve({"chair": 1, name: 1}, id=name, customer=name)

    for words in (["reservations", "chair"], ["order", name], ["show", name], ["set", name, "3", "--yes"]):
        done = call(*words, *form, color=True)
        assert done.exit_code == 0
        assert "[2J" in done.output
        assert done.stdout.removesuffix("\n").isprintable()
        assert done.stderr.removesuffix("\n").isprintable()  # says where a negative answer has looked


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["set", "chair", "1.5", "--yes"], "not a valid integer"),
        (["set", "--yes", "--", "chair", "-1"], "not in the range"),
        (["set", "chair", "1", "--yes", "--wait", "1s"], "--wait needs --lock"),
        (["set", "chair", "1", "--yes", "--lock", "lock:{item}"], "{article}"),
        (["set", "chair", "1", "--yes", "--log", ""], "log must not be empty"),
        (["show", "x" * 5000], "longer than 4096 bytes"),
        (["show", "caf\udce9"], "an item name"),
    ],
)
def test_bad_input_changes_nothing(call, stock, words, message):
    done = call(*words)
    assert done.exit_code == 2
    assert message in done.output
    assert stock.available("chair") == 5


def test_a_stock_has_one_server(call, valkeys):
    done = call("show", "chair", "--node", valkeys[0].url, "--node", valkeys[1].url)
    assert done.exit_code == 2
    assert "one Redis or Valkey server" in done.output


def test_a_key_that_is_no_count(call, valkey):
    raw(valkey, "SET", "stock:chair", "many")
    done = call("show", "chair")
    assert done.exit_code == 69
    assert "'stock:chair' does not hold a count" in done.output


@pytest.mark.parametrize("words", EVERY_COMMAND)
def test_a_wrong_password_is_reported_and_not_shown(call, valkey, words):
    done = call(*words.split(), "--json", "--node", valkey.url.replace("//", "//nobody:hunter2@"))
    assert done.exit_code == 69
    assert rows(done)[0].keys() == {"node", "error"}
    assert "hunter2" not in done.output


@pytest.mark.slow
def test_a_server_that_is_down(call, valkey):
    valkey.kill()
    done = call("set", "chair", "1", "--yes")
    assert done.exit_code == 69
    assert "redbolt: cannot use" in done.output
