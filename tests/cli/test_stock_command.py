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
def run_cli(valkey):
    def run(*arguments, **options):
        runner = CliRunner(env={"REDBOLT_NODE": valkey.url})
        return runner.invoke(cli, ["stock", *arguments], catch_exceptions=False, **options)

    return run


def json_rows(result):
    return [json.loads(line) for line in result.stdout.splitlines()]


def test_show_prints_available_and_reserved_counts(run_cli, stock):
    result = run_cli("show", "chair", "sofa")
    assert result.exit_code == 0
    assert result.stdout == "'chair'  5 available, 3 reserved\n'sofa'  0 available, 0 reserved\n"
    assert json_rows(run_cli("show", "chair", "--json")) == [
        {"article": "chair", "available": 5, "reserved": 3}
    ]


def test_reservations_are_listed_by_expiry_time(run_cli, stock):
    sooner, later = json_rows(run_cli("reservations", "chair", "--json"))
    until = sooner.pop("until")
    assert sooner == {"id": "sooner", "state": "reserved", "cart": {"chair": 1}, "customer": "bob"}
    assert datetime.fromisoformat(until).timestamp() == pytest.approx(time.time() + 3600, abs=300)
    assert later["id"] == "later"

    first_line = run_cli("reservations", "chair").stdout.splitlines()[0]
    assert first_line == f"'sooner'  reserved until {until}, customer 'bob': 1 of 'chair'"

    none = run_cli("reservations", "lamp")
    assert (none.exit_code, none.stdout) == (0, "")


def test_order_command_shows_sold_cancelled_and_expired_orders(run_cli, stock):
    stock.release("later")
    stock.extend("sooner", "1ms")
    eventually(lambda: stock.order("sooner").state == "expired")

    sold = run_cli("order", "sale")
    assert sold.exit_code == 0
    assert sold.stdout == "'sale'  sold, customer 'ann': 2 of 'chair', 1 of 'lamp'\n"
    assert run_cli("order", "later").stdout == "'later'  cancelled\n"
    assert run_cli("order", "sooner").stdout.startswith("'sooner'  expired at 2")


def test_order_command_exits_with_1_for_an_unknown_order(run_cli):
    result = run_cli("order", "other", "--json")
    assert result.exit_code == 1
    assert json_rows(result) == [
        {"id": "other", "state": "unknown", "cart": {}, "customer": None, "until": None}
    ]
    assert run_cli("order", "other").stdout.startswith("'other'  unknown")


def test_set_keeps_the_reservations(run_cli, stock):
    result = run_cli("set", "chair", "40", "--yes")
    assert (result.exit_code, result.stdout) == (0, "'chair'  set to 40, 37 available\n")
    assert stock.counts(["chair"]) == {"chair": (37, 3)}
    assert json_rows(run_cli("set", "chair", "0", "-y", "--json")) == [
        {"article": "chair", "count": 0, "available": 0}
    ]


def test_adjust_takes_a_negative_number(run_cli, stock):
    before = stock.available("chair")
    assert json_rows(run_cli("adjust", "chair", "-3", "--yes", "--json", "--id", "till")) == [
        {"article": "chair", "difference": -3, "available": before - 3}
    ]
    refused = run_cli("adjust", "chair", "-999", "-y")
    assert (refused.exit_code, stock.available("chair")) == (1, before - 3)
    assert "of 'chair'" in refused.output


@pytest.mark.parametrize(
    "arguments",
    ["--dry-run 5 -y", "-y --dry-run -5", "--force=1 5 -y", "-f 5 -y", "-yf 5", "-3x 5 -y", "-y -f -- 5"],
)
def test_adjust_refuses_an_unknown_option_and_changes_nothing(run_cli, valkey, arguments):
    result = run_cli("adjust", *arguments.split())
    assert (result.exit_code, raw(valkey, "KEYS", "*")) == (2, [])
    assert "No such option" in result.output


@pytest.mark.parametrize(
    ("arguments", "article", "left"),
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
def test_adjust_accepts_arguments_that_begin_with_a_dash(run_cli, valkey, arguments, article, left):
    stock = redbolt.Stock(valkey.url)
    stock.add({article: 10})
    assert (run_cli("adjust", *arguments.split()).exit_code, stock.available(article)) == (0, left)


@pytest.mark.parametrize("arguments", EVERY_COMMAND)
def test_an_unknown_option_in_place_of_a_name_is_refused(run_cli, arguments):
    command, _, *rest = arguments.split()
    result = run_cli(command, "--dry-run", *rest)
    assert (result.exit_code, "No such option" in result.output) == (2, True)


def test_set_without_a_terminal_requires_the_yes_option(run_cli, stock):
    result = run_cli("set", "chair", "40", input="y\n")
    assert result.exit_code == 2
    assert "add --yes" in result.output
    assert stock.available("chair") == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "answer", "outcome", "code", "available"),
    [
        ("40", b"y\n", "37 will be available", 0, 37),
        ("1", b"\n", "the reservations will lack 2", 1, 5),
    ],
)
def test_set_asks_for_confirmation_on_a_terminal(valkey, stock, count, answer, outcome, code, available):
    command = [sys.executable, "-m", "redbolt", "stock", "set", "chair", count, "--node", valkey.url]
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, answer)
        result = subprocess.run(
            command, stdin=terminal, capture_output=True, text=True, timeout=60, check=False
        )
    finally:
        os.close(keyboard)
        os.close(terminal)

    assert "'stock:chair' has 5 available, 3 reserved" in result.stderr
    assert f"Set it to {count}, so that {outcome}?" in result.stderr
    assert result.returncode == code
    assert stock.available("chair") == available


def test_a_repeated_recount_does_not_undo_a_sale(run_cli, stock, valkey):
    recount = "set", "chair", "40", "--yes", "--id", "recount", "--keep", "72h"
    run_cli(*recount)
    stock.take({"chair": 7})
    assert run_cli(*recount).exit_code == 0
    assert stock.available("chair") == 30

    with Redis.from_url(valkey.url) as client:
        [record] = client.keys("*:order:recount")
        assert client.ttl(record) > 71 * 3600


def test_set_rejects_an_id_that_another_call_has_used(run_cli, stock):
    result = run_cli("set", "chair", "40", "--yes", "--id", "sale")
    assert result.exit_code == 1
    assert "use a new id" in result.output
    assert stock.available("chair") == 5


def test_set_honours_the_prefix_and_log_options(run_cli, stock, valkey):
    run_cli("set", "chair", "8", "--yes", "--prefix", "outlet:", "--log", "changes")
    assert run_cli("show", "chair", "--prefix", "outlet:").stdout == "'chair'  8 available, 0 reserved\n"
    assert stock.available("chair") == 5

    with Redis.from_url(valkey.url, decode_responses=True) as client:
        [(_, entry)] = client.xrange("changes")
    assert (entry["event"], entry["cart"]) == ("set", '{"chair":8}')


def test_set_waits_for_the_lock(run_cli, stock, valkey):
    recount = "set", "chair", "40", "--yes", "--lock", "lock:{article}", "--wait", "50ms"
    raw(valkey, "SET", "lock:chair", "other-code")
    assert run_cli(*recount).exit_code == 75
    assert stock.available("chair") == 5

    raw(valkey, "DEL", "lock:chair")
    assert run_cli(*recount).exit_code == 0
    assert stock.available("chair") == 37


def test_set_fails_if_no_replica_confirms_the_write(run_cli):
    result = run_cli("set", "chair", "40", "--yes", "--replicas", "1")
    assert result.exit_code == 69
    assert "a failover can lose it" in result.output


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_control_characters_in_names_are_escaped(run_cli, valkey, form):
    name = "a\x1b[2J\x9b31m\x07\r\n\u202eb"
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": 1, name: 1})
    stock.reserve({"chair": 1, name: 1}, id=name, customer=name)

    for arguments in (
        ["reservations", "chair"],
        ["order", name],
        ["show", name],
        ["set", name, "3", "--yes"],
    ):
        result = run_cli(*arguments, *form, color=True)
        assert result.exit_code == 0
        assert "[2J" in result.output
        assert result.stdout.removesuffix("\n").isprintable()
        assert result.stderr.removesuffix("\n").isprintable()  # stderr names the server that was searched


@pytest.mark.parametrize(
    ("arguments", "message"),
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
def test_bad_input_changes_nothing(run_cli, stock, arguments, message):
    result = run_cli(*arguments)
    assert result.exit_code == 2
    assert message in result.output
    assert stock.available("chair") == 5


def test_stock_command_rejects_several_servers(run_cli, valkeys):
    result = run_cli("show", "chair", "--node", valkeys[0].url, "--node", valkeys[1].url)
    assert result.exit_code == 2
    assert "one Redis or Valkey server" in result.output


def test_show_fails_if_the_key_does_not_hold_a_count(run_cli, valkey):
    raw(valkey, "SET", "stock:chair", "many")
    result = run_cli("show", "chair")
    assert result.exit_code == 69
    assert "'stock:chair' does not hold a count" in result.output


@pytest.mark.parametrize("arguments", EVERY_COMMAND)
def test_a_wrong_password_is_reported_and_not_shown(run_cli, valkey, arguments):
    result = run_cli(*arguments.split(), "--json", "--node", valkey.url.replace("//", "//nobody:hunter2@"))
    assert result.exit_code == 69
    assert json_rows(result)[0].keys() == {"node", "error"}
    assert "hunter2" not in result.output


@pytest.mark.slow
def test_set_exits_with_69_if_the_server_is_down(run_cli, valkey):
    valkey.kill()
    result = run_cli("set", "chair", "1", "--yes")
    assert result.exit_code == 69
    assert "redbolt: cannot use" in result.output


@pytest.mark.parametrize(
    ("command", "number"),
    [
        *(("adjust", text) for text in ("-1,000", "-1.000", "-1 000", "-.5", "\u22123", "+1,000")),
        ("set", "1,000"),
    ],
)
def test_number_in_another_notation_is_refused_with_the_right_spelling(run_cli, stock, command, number):
    result = run_cli(command, "chair", number, "--yes")
    assert result.exit_code == 2
    assert "without separators, such as 1000" in result.output
    assert stock.available("chair") == 5
