"""The commands for a repair: `redbolt stock ls`, `set --from` and `resume`."""

import io
import json
import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from redbolt.local import LocalNodes
from tests.support.clients import raw
from tests.support.command_line import invoke
from tests.support.other_servers import kvrocks  # noqa: F401

LONG_FILE = "".join(f"item{number:04},{number}\n" for number in range(1, 1201))


@pytest.fixture
def stock(valkey):
    stock = redbolt.Stock(valkey.url)
    stock.set({"chair": 10, "lamp": 4, "sofa": 0})
    stock.reserve({"chair": 3}, id="order")
    return stock


@pytest.fixture
def clerk(valkey):
    """The URL of a user with only the documented permissions of a stock."""
    commands = "eval evalsha get set incrby decrby hget hset hdel zadd zrem zrangebylex zlexcount time"
    rules = [f"+{command}" for command in commands.split()]
    raw(valkey, "ACL", "SETUSER", "clerk", "on", ">secret", "~stock:*", "~redbolt_stock:{stock:}:*", *rules)
    yield valkey.url.replace("//", "//clerk:secret@")
    raw(valkey, "ACL", "DELUSER", "clerk")


def load(url, text, *options):
    arguments = ["stock", "set", "--from", "-", "--node", url, *options]
    return CliRunner().invoke(cli, arguments, input=text, catch_exceptions=False)


def listed(url, *options):
    result = invoke(url, "stock", "ls", "--json", *options)
    assert result.exit_code == 0, result.output
    return [tuple(json.loads(line).values()) for line in result.stdout.splitlines()]


# ---- ls ----


def test_ls_lists_all_items_by_name(valkey, stock):
    assert listed(valkey.url) == [("chair", 7, 3), ("lamp", 4, 0), ("sofa", 0, 0)]
    result = invoke(valkey.url, "stock", "ls")
    assert (result.stdout.splitlines()[0], result.stderr) == ("'chair'  7 available, 3 reserved", "")


@pytest.mark.parametrize("prefix", ["s*:", "s?:", "s[t]:", "s\\t:", "s[^x:"])
def test_ls_takes_the_prefix_as_text(valkey, prefix):
    raw(valkey, "MSET", "st:other", 1, f"{prefix}chair", 2)
    assert listed(valkey.url, "--prefix", prefix) == [("chair", 2, 0)]


def test_ls_with_an_empty_prefix_omits_the_keys_of_the_stock_itself(valkey):
    redbolt.Stock(valkey.url, "").set({"chair": 2})
    assert listed(valkey.url, "--prefix", "") == [("chair", 2, 0)]


def test_ls_skips_keys_that_are_no_counts(valkey, stock):
    raw(valkey, "XADD", "stock:log", "*", "a", 1)
    raw(
        valkey,
        "MSET",
        "stock:",
        1,
        b"stock:\xff",
        1,
        "stock:a",
        "1.5",
        "stock:b",
        "007",
        "stock:c",
        9 * 10**15,
    )
    raw(valkey, "SET", "stock:owed", -2)
    assert [row[0] for row in listed(valkey.url)] == ["chair", "lamp", "owed", "sofa"]
    assert "no counts: 6, such as 'stock:'" in invoke(valkey.url, "stock", "ls").stderr


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["log:", "s*:", "s?:", "s[t]:", "s\\t:"])
def test_ls_on_kvrocks_takes_the_prefix_as_text_and_skips_the_log(kvrocks, prefix):  # noqa: F811
    raw(kvrocks, "SET", "st:other", 1)
    redbolt.Stock(kvrocks, prefix, log="log:changes").set({"chair": 2})
    assert listed(kvrocks, "--prefix", prefix) == [("chair", 2, 0)]


def test_only_ls_needs_the_permission_to_scan(valkey, clerk):
    assert load(clerk, "chair,1\n", "--yes").exit_code == 0
    result = invoke(clerk, "stock", "ls")
    assert result.exit_code == 69
    assert "no permissions to run the 'scan' command" in result.stderr

    raw(valkey, "ACL", "SETUSER", "clerk", "+scan")
    assert listed(clerk) == [("chair", 1, 0)]


# ---- set --from ----


def test_load_shows_the_changes_and_keeps_reservations_and_other_items(valkey, stock):
    result = load(valkey.url, "item,count\nchiar,5\nchair,2\nsofa,0\n", "--yes")
    assert (result.exit_code, result.stdout) == (0, "'stock:'  3 set, 1 of them new\n")
    *lines, summary = result.stderr.splitlines()
    assert lines == [
        "'chair'  7 available, 3 reserved -> 2 on hand; the reservations will lack 1",
        "'chiar'  new: 5",
        "items are read from column 1 ('item'), counts from column 2 ('count')",
    ]
    assert summary.endswith("prefix 'stock:': 1 to change, 1 new, 1 unchanged")
    assert listed(valkey.url) == [("chair", 0, 3), ("chiar", 5, 0), ("lamp", 4, 0), ("sofa", 0, 0)]
    assert "1 to change" in load(valkey.url, "chair,3\n").stderr  # 0 available and 3 reserved, but 2 on hand


def test_load_without_a_terminal_only_shows_the_changes(valkey, stock):
    result = load(valkey.url, "lamp,9\n")
    assert (result.exit_code, stock.available("lamp")) == (2, 4)
    assert "-> 9 on hand" in result.stderr
    assert "add --yes" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "code", "available"), [(b"y\n", 0, 9), (b"\n", 1, 4)])
def test_load_asks_on_a_terminal(valkey, stock, tmp_path, answer, code, available):
    (file := tmp_path / "counts.csv").write_text("lamp,9\n")
    command = [sys.executable, "-m", "redbolt", "stock", "set", "--from", file, "--node", valkey.url]
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        keys.write(answer)
        result = subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=60, check=False)
    assert "Set these counts?" in result.stderr
    assert (result.returncode, stock.available("lamp")) == (code, available)


@pytest.mark.parametrize(
    ("text", "code", "message"),
    [
        (LONG_FILE + "lamp,1.5\n", 2, "line 1201: the count '1.5'"),
        ("chair,n/a\n" + LONG_FILE, 2, "line 1: the item 'chair' has no valid count"),
        (LONG_FILE + "note,1\n", 69, "'stock:note' does not hold a count"),
    ],
    ids=["count", "first-row", "key"],
)
def test_error_anywhere_changes_nothing(valkey, stock, text, code, message):
    raw(valkey, "SET", "stock:note", "text")
    before = listed(valkey.url)
    result = load(valkey.url, text, "--yes")
    assert (result.exit_code, listed(valkey.url)) == (code, before)
    assert message in result.stderr


def test_load_by_named_columns_lists_skipped_rows_and_negative_counts(valkey, stock):
    export = "Title,Code,Left,Price\nChair,chair,-2,89\nPhoto,,,\nLamp,lamp,,39\nSofa,sofa,5,400\n"
    result = load(valkey.url, export, "--yes", "--item-column", "code", "--count-column", "Left")
    *lines, summary = result.stderr.splitlines()
    assert lines[2:] == [
        "line 3 is skipped: the item's name is missing",
        "line 4 is skipped: 'lamp' has no count",
        "line 2: 'chair' has -2, which is stored as 0: none is for sale",
        "items are read from column 2 ('Code'), counts from column 3 ('Left')",
    ]
    assert summary.endswith("2 to change, 0 new, 0 unchanged, 2 skipped")
    stock.release("order")
    assert listed(valkey.url) == [("chair", 0, 0), ("lamp", 4, 0), ("sofa", 5, 0)]


def test_load_without_a_header_names_the_columns_by_number(valkey):
    assert "items are read from column 2, counts from column 3" in load(valkey.url, ",chair,1\n", "-y").stderr


def test_column_options_need_a_file(valkey):
    result = invoke(valkey.url, "stock", "set", "chair", "1", "--yes", "--count-column", "qty")
    assert (result.exit_code, "need --from" in result.stderr) == (2, True)


def test_endless_file_is_refused_at_the_limit(valkey):
    class Endless(io.BytesIO):
        def read(self, size=-1):
            assert size >= 0, "this would read until the memory is full"
            return bytes(size)

    result = load(valkey.url, Endless(), "--yes")
    assert (result.exit_code, "larger than the limit of 250 MB" in result.stderr) == (2, True)


def test_presumed_header_is_named(valkey):
    result = load(valkey.url, "Artikel;Bestand\nchair;1\n", "--yes")
    assert "line 1 is skipped as a heading: 'Artikel', 'Bestand'" in result.stderr
    assert listed(valkey.url) == [("chair", 1, 0)]


@pytest.mark.parametrize("arguments", ["", "chair", "chair --from -", "chair 1 --from -"])
def test_set_needs_either_an_item_or_a_file(valkey, arguments):
    result = invoke(valkey.url, "stock", "set", "--yes", *arguments.split())
    assert result.exit_code == 2
    assert "either ARTICLE and COUNT, or --from FILE" in result.stderr


def test_longest_names_are_loaded(valkey):
    names = [f"{number:03}".ljust(4096, "\\") for number in range(40)]
    text = "".join(f"{name},1\n" for name in names)
    assert load(valkey.url, text, "--yes", "--lock", "lock:{article}").exit_code == 0
    assert listed(valkey.url) == [(name, 1, 0) for name in names]


def test_stopped_load_says_what_is_set_and_its_repetition_keeps_later_sales(valkey):
    options = "--yes", "--id", "recount", "--lock", "lock:{article}", "--wait", "0"
    raw(valkey, "SET", "lock:item0600", "other-code")
    result = load(valkey.url, LONG_FILE, *options)
    assert (result.exit_code, len(listed(valkey.url))) == (75, 500)
    assert "500 of 1200 items are set: those above line 501" in result.stderr
    assert "Setting" in result.stderr

    raw(valkey, "DEL", "lock:item0600")
    redbolt.Stock(valkey.url).take({"item0001": 1})
    assert load(valkey.url, LONG_FILE, *options).exit_code == 0
    assert [row[1] for row in listed(valkey.url)] == [0, *range(2, 1201)]


def test_load_with_the_id_of_another_file_does_not_advise_a_repetition(valkey):
    load(valkey.url, "chair,1\n", "--yes", "--id", "recount")
    result = load(valkey.url, "chair,2\n", "--yes", "--id", "recount")
    assert (result.exit_code, listed(valkey.url)) == (1, [("chair", 1, 0)])
    assert "use a new id" in result.stderr
    assert "repeat the command" not in result.stderr
    assert "may be set" not in result.stderr


def test_ctrl_c_says_what_is_set(valkey, monkeypatch):
    set_counts = redbolt.Stock.set

    def set_and_interrupt(self, counts, id):
        available = set_counts(self, counts, id=id)
        if "item0300" in counts:
            raise KeyboardInterrupt
        return available

    monkeypatch.setattr(redbolt.Stock, "set", set_and_interrupt)
    result = load(valkey.url, LONG_FILE, "--yes")
    assert (result.exit_code, len(listed(valkey.url))) == (1, 500)
    assert "above line 251. Those from there to line 500 may be set" in result.stderr


# ---- resume ----


@pytest.mark.slow
def test_counts_are_loaded_and_sales_resumed_after_a_crash():
    with LocalNodes(aof=True, config=["--appendonly", "no"]) as nodes:  # it restarts from its snapshot
        [node] = nodes
        stock = redbolt.Stock(node.url)
        stock.set({"chair": 12})
        raw(node, "SAVE")
        stock.take({"chair": 10}, id="lost")
        node.kill()
        node.start(empty=False)
        stock.add({"lamp": 1})  # notices the loss

        assert listed(node.url) == [("chair", 12, 0, "lost"), ("lamp", 1, 0, "lost")]
        assert load(node.url, "chair,2\n", "--yes").exit_code == 0
        assert "add --yes" in invoke(node.url, "stock", "resume").stderr
        with pytest.raises(redbolt.SetupError, match="has lost changes"):
            stock.reserve({"chair": 1}, id="refused")

        assert invoke(node.url, "stock", "resume", "--yes").stdout == "'stock:'  sales are resumed\n"
        assert stock.take({"chair": 1}) == {"chair": 1}
        assert invoke(node.url, "stock", "resume", "--yes").stdout == "'stock:'  sales were not stopped\n"
        redbolt.close()
