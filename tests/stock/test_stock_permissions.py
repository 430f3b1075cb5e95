"""The rights that a `Stock` needs, and what it does without one of them."""

import re
from pathlib import Path

import pytest

import redbolt
from redbolt import OutcomeUnknown, SetupError
from tests.stock.every_call import (
    CHANGES,
    contents,
    contents_after,
    fast_path_calls,  # noqa: F401
    fill,
    new_prefix,
)
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.usefixtures("fast_path_calls")

RIGHTS_OF_0_1_0_4 = (
    *("+eval", "+evalsha", "+get", "+set", "+incrby", "+decrby", "+hget", "+hset", "+hdel"),
    *("+zadd", "+zrem", "+zrangebylex", "+zlexcount", "+time"),
)
RIGHTS_OF_A_LOG = "+type", "+xadd"
COMMANDS_IN_SCRIPTS = [right[1:] for right in (*RIGHTS_OF_0_1_0_4[2:], *RIGHTS_OF_A_LOG, "+unlink")]


def rights_of(name):
    page = (Path(__file__).parents[2] / "docs" / "permissions.md").read_text()
    [(commands, keys)] = re.findall(rf"^\| \[`{name}`\]\S+ \| (.*?) \| (.*?) \|$", page, re.M)
    return [f"+{one.lower()}" for one in re.findall("`([A-Z]+)`", commands)], re.findall("`(~.*?)`", keys)


@pytest.fixture
def clerk(node):
    def url_with(*rights):
        raw(node, "ACL", "SETUSER", "clerk", "reset", "on", ">secret", *rights)
        return node.url.replace("//", "//clerk:secret@")

    yield url_with
    raw(node, "ACL", "DELUSER", "clerk")


def use_all(node, stock, names):
    """Make these changes, each on a newly filled stock, and then each read."""
    for name in names:
        call, answer = CHANGES[name]
        raw(node, "FLUSHALL")
        fill(stock)
        assert call(stock) == answer, name

    stock.reserve({"seat 00": 5}, id="left", ttl=0.001)
    eventually(lambda: stock.available("seat 00") == 1000)
    assert stock.take({"seat 00": 1}) == {"seat 00": 999}
    assert stock.counts(["seat 00"]) == {"seat 00": redbolt.stock.Count(999, 0)}
    assert stock.order("other") in stock.reservations("chair")


def test_the_documented_rights_are_enough_and_needed(engine_kind, node, clerk):
    commands, keys = rights_of("Stock")
    url = clerk(*commands, *keys, "~log")
    raw(node, "CONFIG", "RESETSTAT")
    use_all(node, redbolt.Stock(url, "prefix", log="log", engine=engine_kind, node_timeout=5), CHANGES)
    assert {f"cmdstat_{one[1:]}" for one in commands} <= set(raw(node, "INFO", "commandstats"))

    commands, keys = rights_of("RateLimiter")
    assert redbolt.RateLimiter(clerk(*commands, *keys), "name", "9/s", engine=engine_kind).acquire()


@pytest.mark.parametrize("log", [None, "log"])
def test_only_reset_limits_needs_more_rights_than_0_1_0_4(engine_kind, node, clerk, log):
    for_log = (*RIGHTS_OF_A_LOG, "~log") if log else ()
    url = clerk(*RIGHTS_OF_0_1_0_4, "~stock:*", "~redbolt_stock:{stock:}:*", *for_log)
    stock = redbolt.Stock(url, log=log, engine=engine_kind, node_timeout=5)
    use_all(node, stock, [name for name in CHANGES if name != "reset_limits"])

    with pytest.raises(SetupError, match="Nothing was changed"):
        stock.reset_limits()


def outcome_of(call, stock):
    try:
        return call(stock)
    except (SetupError, OutcomeUnknown) as error:
        return error


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_reports_truly_what_it_did_without_a_right(node, clerk, name):
    """The right is taken away between two calls, so no earlier check has missed it."""
    call, answer = CHANGES[name]
    expected = {has_log: contents_after(node, call, has_log) for has_log in (False, True)}
    before = {has_log: contents_after(node, lambda stock: None, has_log) for has_log in (False, True)}

    wrong = {}
    refused = []
    for command in COMMANDS_IN_SCRIPTS:
        has_log = f"+{command}" in RIGHTS_OF_A_LOG
        prefix = new_prefix()
        stock = redbolt.Stock(
            clerk("~*", "+@all"), prefix, log=prefix + "log" if has_log else None, node_timeout=5
        )
        fill(stock)

        clerk("~*", "+@all", f"-{command}")
        outcome = outcome_of(call, stock)
        if isinstance(outcome, SetupError):
            refused.append(command)
            is_right = contents(node, prefix) == before[has_log]
        elif isinstance(outcome, OutcomeUnknown):
            is_right = "made in part" in str(outcome)
        else:
            is_right = outcome == answer and contents(node, prefix) == expected[has_log]
        if not is_right:
            wrong[command] = f"{outcome!r:.60}"

    assert not wrong, str(wrong)
    assert {"get", "set", "type"} <= set(refused)


@pytest.mark.parametrize("missing", ["xadd", "zadd", "decrby", "time"])
def test_a_right_that_was_never_granted_changes_nothing(engine_kind, node, clerk, missing):
    raw(node, "SET", "stock:chair", 5)
    stock = redbolt.Stock(clerk("~*", "+@all", f"-{missing}"), log="log", engine=engine_kind, node_timeout=5)
    with pytest.raises(SetupError, match="Nothing was changed"):
        stock.reserve({"chair": 1}, id="a")
    assert raw(node, "KEYS", "*") == [b"stock:chair"]
    assert raw(node, "GET", "stock:chair") == b"5"


def test_a_wrong_password_is_named(engine_kind, clerk):
    stock = redbolt.Stock(clerk().replace("secret", "wrong"), engine=engine_kind, node_timeout=5)
    with pytest.raises(SetupError, match="WRONGPASS"):
        stock.take({"chair": 1})
