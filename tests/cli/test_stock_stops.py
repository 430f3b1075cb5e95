"""`redbolt stock pause` and `resume`, and how `stock ls` and `doctor` show a stop."""

import json
import re
import shlex

import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli import stock as stock_commands
from redbolt._cli import stock_stops
from redbolt._cli.commands import cli
from redbolt._services.stock import stops
from redbolt.local import LocalNodes
from tests.services.stock.helpers import in_new_process
from tests.support.clients import eventually, raw
from tests.support.command_line import invoke


@pytest.fixture(autouse=True)
def _pause_returns_at_once(monkeypatch):
    """The wait is for other processes. tests/cli/every_target covers it."""
    monkeypatch.setattr(stops, "_NOTICE_NS", 0)


@pytest.fixture
def stock(valkey):
    stock = redbolt.Stock(valkey.url)
    stock.set({"chair": 10})
    return stock


@pytest.fixture
def answer(monkeypatch):
    """Run a command as on a terminal, and answer its question."""
    monkeypatch.setattr(stock_commands, "require_terminal", lambda: None)

    def run(arguments, reply):
        return CliRunner().invoke(cli, arguments, input=reply, catch_exceptions=False)

    return run


@pytest.fixture
def own_node():
    with LocalNodes(aof=True, config=["--appendonly", "no"]) as nodes:  # it restarts from its snapshot
        yield nodes[0]
        redbolt.close()


def doctor_on_stock(url):
    return json.loads(invoke(url, "doctor", "--json").stdout)["nodes"][0]["stock"]


def test_pause_without_a_terminal_needs_yes(valkey, stock):
    refused = invoke(valkey.url, "stock", "pause")
    assert (refused.exit_code, "add --yes" in refused.stderr, stock.why_stopped()) == (2, True, None)

    assert invoke(valkey.url, "stock", "pause", "--yes").output == "'stock:'  sales are paused\n"
    assert "paused" in stock.why_stopped()
    assert json.loads(invoke(valkey.url, "stock", "pause", "-y", "--json").stdout) == {"was_stopped": True}


def test_declined_pause_changes_nothing(valkey, stock, answer):
    assert (answer(["stock", "pause", "--node", valkey.url], "n\n").exit_code, stock.why_stopped()) == (
        1,
        None,
    )


def test_pause_with_a_mistyped_prefix_warns(valkey, stock):
    result = invoke(valkey.url, "stock", "pause", "--yes", "--prefix", "stock")
    assert "has no recent changes: check --prefix" in result.stderr


def test_resume_shows_the_reason_before_it_asks(valkey, stock, answer):
    stock.pause()
    result = answer(["stock", "resume", "--node", valkey.url], "n\n")
    assert re.match(r"the sales of 'stock:' are paused\. When .*\nSell 'stock:' on 127", result.stderr)
    assert (result.exit_code, "paused" in stock.why_stopped()) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize(("is_empty", "kind"), [(False, "restarted"), (True, "lost")])
def test_command_in_the_error_ends_the_stop_after_a_restart(own_node, answer, is_empty, kind):
    stock = redbolt.Stock(own_node.url, "my shop:")
    stock.set({"chair": 10})
    raw(own_node, "SAVE")
    own_node.kill()
    own_node.start(empty=is_empty)
    if not is_empty:
        stock = in_new_process(lambda: redbolt.Stock(own_node.url, "my shop:"))
    stock.set({"chair": 10})
    with pytest.raises(redbolt.SalesStopped) as refusal:
        stock.reserve({"chair": 1}, id="first")

    assert [stop["kind"] for stop in doctor_on_stock(own_node.url)["stops"]] == [kind]
    assert invoke(own_node.url, "doctor").stdout.endswith("but a stock has stopped its sales\n")
    [command] = re.findall("`redbolt (.*?)`", str(refusal.value))
    assert answer(shlex.split(command), "y\n").stdout.endswith("sales are resumed\n")
    assert stock.take({"chair": 1}) == {"chair": 9}


@pytest.mark.heavy
def test_resume_fails_and_keeps_the_pause_while_the_server_evicts(own_node):
    stock = redbolt.Stock(own_node.url)
    stock.pause()
    raw(own_node, "SET", "cached", 1, "EX", 1000)
    raw(own_node, "CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)
    eventually(lambda: raw(own_node, "INFO", "stats")["evicted_keys"])
    raw(own_node, "CONFIG", "SET", "maxmemory", "1gb")

    result = invoke(own_node.url, "stock", "resume", "--yes")
    assert (result.exit_code, result.stdout) == (69, "")
    assert "cannot resume the sales of 'stock:': the server evicts keys" in result.stderr
    raw(own_node, "CONFIG", "SET", "maxmemory-policy", "noeviction")
    assert "paused" in stock.why_stopped()


def test_ls_calls_a_pause_a_pause(valkey, stock):
    stock.pause()
    result = invoke(valkey.url, "stock", "ls", "--json")
    assert json.loads(result.stdout) == {"article": "chair", "available": 10, "reserved": 0, "stop": "paused"}
    assert result.stderr.startswith("redbolt: the sales of 'stock:' are paused. ")


def test_ls_lists_the_counts_for_a_user_who_may_not_read_the_time(valkey, stock):
    raw(valkey, "ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-time")
    result = invoke(valkey.url.replace("//", "//reader:secret@"), "stock", "ls")
    assert (result.exit_code, result.stdout) == (0, "'chair'  10 available, 0 reserved\n")
    assert "not known whether sales are stopped" in result.stderr


def test_doctor_names_each_paused_stock_once_and_calls_it_no_risk(valkey, stock):
    findings = doctor_on_stock(valkey.url)["findings"]
    for prefix in "stock:", "{fair}:", "{redbolt:doctor:0}:":
        redbolt.Stock(valkey.url, prefix).pause()

    report = doctor_on_stock(valkey.url)
    assert [stop["prefix"] for stop in report["stops"]] == ["stock:", "{fair}:"]
    assert report["findings"] == findings
    output = invoke(valkey.url, "doctor").stdout
    assert "the sales of '{fair}:' are paused" in output
    assert output.endswith("locks work here, and a stock is paused\n")


def test_doctor_out_of_time_asks_the_default_stock_and_says_so(valkey, stock, monkeypatch):
    monkeypatch.setattr(stock_stops, "_TIME_LIMIT", 0)
    stock.pause()
    raw(valkey, "EVAL", "for n = 1, 5000 do redis.call('set', n, n) end", 0)
    output = invoke(valkey.url, "doctor").stdout
    assert "the sales of 'stock:' are paused" in output
    assert "not every stock was asked" in output
    assert raw(valkey, "INFO", "commandstats")["cmdstat_scan"]["calls"] == 1
