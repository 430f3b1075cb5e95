"""A `Stock` changes its counts exactly once, whatever happens to a request or its reply."""

import os
import re
from pathlib import Path

import pytest

import redbolt
from redbolt import NodesUnavailable, OutcomeUnknown, OutOfStock, SetupError
from redbolt.local import LocalCluster
from tests.servers.test_cluster import Move
from tests.support.actors import each_way
from tests.support.clients import eventually, raw
from tests.support.monitor import Monitor
from tests.support.other_servers import kvrocks, twemproxy  # noqa: F401
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time
from tests.transaction.test_transaction_replicas import replica, servers  # noqa: F401

FAULTS = {
    "reset": lambda proxy: proxy.drop_reply("EVALSHA", "reset"),
    "cut": lambda proxy: proxy.cut_reply(3, "EVALSHA"),
    "timeout of a proxy": lambda proxy: proxy.replace_reply("ERR Connection timed out"),
    "unknown error": lambda proxy: proxy.replace_reply("ERR the backend is gone"),
    "an error like a refusal": lambda proxy: proxy.replace_reply("NOPERM said by a proxy"),
}


def use_all(stock):
    """Make each kind of call. It leaves 10 more chairs."""
    stock.add({"chair": 11})
    stock.take({"chair": 1}, customer="ann", limit=1000)
    stock.reserve({"chair": 1}, id=(first := os.urandom(8).hex()), customer="ann", limit=1000)
    stock.extend(first, 60)
    stock.confirm(first)
    assert stock.cancel(first)
    return stock.available("chair")


@pytest.fixture
def proxy(valkey):
    with FaultProxy(valkey) as made:
        yield made


@each_way
@pytest.mark.parametrize("fault", FAULTS)
def test_a_lost_reply_changes_nothing_twice(new_stock, proxy, valkey, fault):
    stock = new_stock(proxy.url, log="log")
    use_all(stock)
    many = dict.fromkeys(range(100), 1)
    for call, answer in (
        (lambda: stock.add({"chair": 5}), {"chair": 15}),
        (lambda: stock.take({"chair": 1}), {"chair": 14}),
        (lambda: stock.reserve({"chair": 2}, id="a"), {"chair": 12}),
        (lambda: stock.confirm("a"), None),
        (lambda: stock.cancel("a"), True),
        (lambda: stock.add(many), many),
    ):
        entries = raw(valkey, "XLEN", "log")
        FAULTS[fault](proxy)
        assert call() == answer
        assert raw(valkey, "XLEN", "log") == entries + 1
    assert stock.available("chair") == 14


def test_a_late_copy_does_nothing(new_stock, valkey):
    stock = new_stock()
    use_all(stock)
    with Monitor(valkey) as monitor:
        with pytest.raises(OutOfStock):
            stock.take({"chair": 11})
        [sent] = [words for words in monitor.seen() if words[0] == "EVALSHA"]
    copy = [word.replace('\\"', '"') for word in sent]
    raw(valkey, "SET", "stock:chair", 20)
    assert raw(valkey, *copy) == b"SHORT -1"
    stock.take({"chair": 1})
    assert raw(valkey, *copy) == b"LATE"
    assert stock.available("chair") == 19


@each_way
def test_an_unknown_outcome_is_an_error_of_its_own(new_stock, proxy, valkey, clock):
    stock = new_stock(proxy.url)
    use_all(stock)
    proxy.hold("down")
    taking = InBackground(lambda: stock.take({"chair": 1}, id="a"))
    eventually(lambda: raw(valkey, "GET", "stock:chair") == b"9")
    proxy.refuse()
    clock(11)
    proxy.reset_connections()
    with pytest.raises(OutcomeUnknown, match="may have been made"):
        taking.result(30)
    assert new_stock().take({"chair": 1}, id="a") == {"chair": 9}


@pytest.mark.timing
@each_way
def test_a_server_that_is_down_has_changed_nothing(new_stock, valkey):
    valkey.kill()
    with check_of_time(OutcomeUnknown), pytest.raises(NodesUnavailable, match="stock:"):
        new_stock(node_timeout=0.2).take({"chair": 1})


def test_a_write_that_fails_is_not_reported_as_done(new_stock, valkey):
    raw(valkey, "XADD", "log", f"{2**64 - 1}-{2**64 - 1}", "a", "b")
    with pytest.raises(OutcomeUnknown, match=r"made in part.*exhausted"):
        new_stock(log="log").add({"chair": 1})
    assert raw(valkey, "GET", "stock:chair") == b"1"


def test_a_full_server_changes_nothing(engine_kind, node):
    stock = redbolt.Stock(node.url, engine=engine_kind, node_timeout=5)
    use_all(stock)
    raw(node, "CONFIG", "SET", "maxmemory", 1)
    try:
        with pytest.raises(SetupError, match=r"Nothing was changed.*OOM"):
            stock.take({"chair": 1})
        assert stock.available("chair") == 10
    finally:
        raw(node, "CONFIG", "SET", "maxmemory", 0)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_receipts_of_its_own(new_stock):
    stock = new_stock()
    use_all(stock)
    if not (child := os.fork()):
        try:
            stock.take({"chair": 1})
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert stock.take({"chair": 2}) == {"chair": 7}


# ---- permissions ----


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


def test_the_documented_rights_are_enough_and_needed(engine_kind, node, clerk):
    commands, keys = rights_of("Stock")
    stock = redbolt.Stock(
        clerk(*commands, *keys, "~log"), "prefix", log="log", engine=engine_kind, node_timeout=5
    )
    raw(node, "CONFIG", "RESETSTAT")
    stock.add({"chair": 1})
    stock.take({"chair": 1}, id="a", customer="bob")
    stock.cancel("a")
    assert use_all(stock) == 11
    assert use_all(stock) == 21
    assert {f"cmdstat_{one[1:]}" for one in commands} <= set(raw(node, "INFO", "commandstats"))
    commands, keys = rights_of("RateLimiter")
    assert redbolt.RateLimiter(clerk(*commands, *keys), "name", "9/s", engine=engine_kind).acquire()


@pytest.mark.parametrize("missing", ["xadd", "zadd", "decrby", "time"])
def test_a_missing_right_changes_nothing(engine_kind, node, clerk, missing):
    raw(node, "SET", "stock:chair", 5)
    stock = redbolt.Stock(clerk("~*", "+@all", f"-{missing}"), log="log", engine=engine_kind, node_timeout=5)
    with pytest.raises(SetupError, match="Nothing was changed"):
        stock.reserve({"chair": 1}, id="a")
    assert raw(node, "KEYS", "*") == [b"stock:chair"]
    assert raw(node, "GET", "stock:chair") == b"5"


def test_a_wrong_password_is_named(engine_kind, clerk):
    with pytest.raises(SetupError, match="WRONGPASS"):
        redbolt.Stock(clerk().replace("secret", "wrong"), engine=engine_kind, node_timeout=5).take(
            {"chair": 1}
        )


# ---- other servers ----


@each_way
def test_replicas_confirm_a_change(new_stock, servers, replica):  # noqa: F811
    raw(servers[0], "FLUSHALL")
    patient, hasty = (new_stock(servers[0].url, replicas=1, replica_timeout=limit) for limit in (10, 0.01))
    patient.add({"chair": 5})
    assert raw(replica, "GET", "stock:chair") == b"5"
    replica.pause()
    for _ in range(2):
        with pytest.raises(OutcomeUnknown, match="was made, but a failover can lose it: only 0 of 1"):
            hasty.take({"chair": 1}, id="a")
    with pytest.raises(OutOfStock):
        hasty.take({"chair": 5})
    assert hasty.available("chair") == 4
    replica.resume()
    assert patient.take({"chair": 1}, id="a") == {"chair": 4}
    assert raw(replica, "GET", "stock:chair") == b"4"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(
        replicas=0, node_timeout=30, config=("--cluster-allow-replica-migration", "no")
    ) as made:
        yield made
        redbolt.close()


@pytest.mark.slow
@each_way
def test_in_a_cluster(new_stock, actors, cluster):
    tag = f"{{{actors.api} {actors.engine_kind}}}"
    for options in {}, {"prefix": "{}:"}, {"prefix": tag, "log": "log"}, {"prefix": tag, "lock": "{article}"}:
        with pytest.raises(ValueError, match="hash tag"):
            new_stock(cluster.url, **options)
    stock = new_stock(cluster.url, prefix=f"{tag}:stock:", log=f"{tag}:log", lock=tag + ":lock:{article}")
    limiter = actors.classes.RateLimiter(cluster.url, tag, "1/h", engine=actors.engine_kind)
    assert use_all(stock) == 10
    assert limiter.acquire()
    move = Move(cluster, tag)
    move.begin()
    using = InBackground(lambda: use_all(stock))
    move.keys()
    move.end()
    assert using.result(30) == 20
    assert not limiter.acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.parametrize("server", ["kvrocks", "twemproxy"])
def test_on_other_servers(engine_kind, server, request):
    url, tag = request.getfixturevalue(server), f"{{stock {engine_kind}}}"
    stock = redbolt.Stock(url, tag, log=f"{tag}:log", engine=engine_kind, node_timeout=5)
    assert use_all(stock) == 10
    stock.reserve({"chair": 3}, id="left", ttl=0.001)
    eventually(lambda: stock.available("chair") == 10)
    assert stock.take({"chair": 10}) == {"chair": 0}
    limiter = redbolt.RateLimiter(
        url, f"{tag}:sms", "2/h", blocking=False, engine=engine_kind, node_timeout=5
    )
    assert [bool(limiter.acquire()) for _ in range(3)] == [True, True, False]
