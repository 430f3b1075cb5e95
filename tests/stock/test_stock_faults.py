"""A `Stock` changes its counts exactly once, whatever happens to a request or its reply."""

import os
import socket
from contextlib import contextmanager

import pytest

import redbolt
from redbolt import NodesUnavailable, OrderEnded, OrderMismatch, OutcomeUnknown, OutOfStock, SetupError
from redbolt._lock import script_calls
from tests.stock.every_call import (
    CHANGES,
    MANY,
    contents,
    contents_after,
    fast_path_calls,  # noqa: F401
    fill,
    new_prefix,
)
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.proxy_link import StreamEvent
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check

pytestmark = pytest.mark.usefixtures("fast_path_calls")

FAULTS = {
    "reset": lambda proxy: proxy.drop_reply(then="reset"),
    "cut": lambda proxy: proxy.truncate_reply(3),
    "timeout of a proxy": lambda proxy: proxy.replace_reply("ERR Connection timed out"),
    "unknown error": lambda proxy: proxy.replace_reply("ERR the backend is gone"),
    "an error like a refusal": lambda proxy: proxy.replace_reply("NOPERM said by a proxy"),
}


class ScriptProxy(FaultProxy):
    """A proxy with faults that concern whole scripts.

    Attributes:
        keeps_next: keep the next script back as ``kept``, and reset its connection.
        stale_reply: what replaces the next reply that is a receipt.
        last_words: the proxy goes down behind a reply that has these bytes.
    """

    keeps_next = False
    kept = b""
    stale_reply = b""
    last_words = b""

    def deliver(self, node):
        """Send the kept script to the server at last, and return the reply."""
        with socket.create_connection((node.host, node.port), 10) as connection:
            connection.sendall(self.kept)
            return connection.recv(1000)

    def _add(self, link, flow, item, pause=0.0):
        data = item if isinstance(item, bytes) else b""
        if flow is link.up and self.keeps_next and b"EVAL" in data:
            self.keeps_next = False
            self.kept = data
            item = StreamEvent.RESET
        elif flow is link.down and self.stale_reply and b"\r\n1000000" in data:
            item = b"$%d\r\n%b\r\n" % (len(self.stale_reply), self.stale_reply)
            self.stale_reply = b""
        super()._add(link, flow, item, pause)

        if flow is link.down and self.last_words and self.last_words in data:
            self._stop_listening()
            self._end_behind(link)

    def _end_behind(self, link):
        for other in list(self._links):
            if other is not link:
                self._reset(other)
        super()._add(link, link.down, StreamEvent.END)
        self._blackholed.add("up")


@pytest.fixture
def proxy(valkey):
    with ScriptProxy(valkey) as made:
        yield made


@pytest.fixture
def no_patience(monkeypatch):
    """A call that has changed nothing gives up at once, and not after the node timeout."""
    monkeypatch.setattr(script_calls, "max_timeout_ns", lambda timeout_ns: 0)


@contextmanager
def configured(node, name, value, usual_value=0):
    raw(node, "CONFIG", "SET", name, value)
    try:
        yield
    finally:
        raw(node, "CONFIG", "SET", name, usual_value)


# ---- lost replies ----


@pytest.mark.gate
@pytest.mark.slow
@each_api
def test_a_lost_reply_changes_nothing_twice(new_stock, actors, proxy, valkey):
    faults = FAULTS if actors.api == "threads" else {"reset": FAULTS["reset"]}  # the same steps judge a fault
    for name, (call, answer) in CHANGES.items():
        expected = contents_after(valkey, call)
        for fault, lose_reply in faults.items():
            prefix = new_prefix()
            stock = new_stock(proxy.url, prefix=prefix)
            fill(stock)
            lost = proxy.replies_lost

            lose_reply(proxy)
            assert call(stock) == answer, (name, fault)
            assert proxy.replies_lost == lost + 1
            assert contents(valkey, prefix) == expected, (name, fault)


def test_a_lost_reply_adds_one_event_to_the_log(new_stock, proxy, valkey):
    for name, (call, answer) in CHANGES.items():
        prefix = new_prefix()
        stock = new_stock(proxy.url, prefix=prefix, log=prefix + "log")
        fill(stock)
        events = raw(valkey, "XLEN", prefix + "log")

        FAULTS["reset"](proxy)
        assert call(stock) == answer, name
        assert raw(valkey, "XLEN", prefix + "log") == events + 1, name


@each_api
@pytest.mark.parametrize("name", ["release", "cancel", "change"])
def test_a_call_of_two_requests_may_lose_the_second_reply(new_stock, proxy, valkey, name):
    call, answer = CHANGES[name]
    expected = contents_after(valkey, call)
    stock = new_stock(proxy.url)
    fill(stock)

    proxy.drop_reply(then="reset", after=1)
    assert call(stock) == answer
    assert proxy.replies_lost == 1
    assert contents(valkey, "stock:") == expected


@each_api
def test_an_unknown_outcome_is_an_error_of_its_own(new_stock, proxy, valkey, clock):
    stock = new_stock(proxy.url)
    fill(stock)

    proxy.hold("down")
    taking = InBackground(lambda: stock.take({"chair": 1}, id="a"))
    eventually(lambda: raw(valkey, "GET", "stock:chair") == b"42")
    proxy.refuse()
    clock(11)
    proxy.reset_connections()

    with pytest.raises(OutcomeUnknown, match="may have been made"):
        taking.result(30)
    assert new_stock().take({"chair": 1}, id="a") == {"chair": 42}


# ---- late copies, and answers of other calls ----


@each_api
@pytest.mark.parametrize(
    "sell",
    [
        lambda stock: stock.take({"chair": 3, "lamp": 49}),
        lambda stock: stock.take({"chair": 3, "lamp": 49}, id="new"),
        lambda stock: stock.take({"chair": 3, "lamp": 49}, id="new", customer="bob"),
        lambda stock: stock.reserve({"chair": 3, "seat 00": 1001}, id="new"),
        lambda stock: stock.change("open", {"chair": 2, "lamp": 49}),
    ],
    ids=["take", "with an id", "for a customer", "reserve", "change"],
)
def test_a_late_copy_does_nothing(new_stock, proxy, valkey, sell):
    stock = new_stock(proxy.url)
    fill(stock)
    stock.reserve({"seat 00": 1000}, id="all seats")  # a usual reservation needs one of its size before it
    stock.change("open", {"chair": 2})

    proxy.keeps_next = True
    with pytest.raises(OutOfStock):
        sell(stock)
    raw(valkey, "MSET", "stock:lamp", 5000, "stock:seat 00", 5000)
    before = contents(valkey, "stock:")

    assert b"DONE" not in proxy.deliver(valkey)
    assert contents(valkey, "stock:") == before

    stock.add({"table": 1})
    assert b"LATE" in proxy.deliver(valkey)
    assert contents(valkey, "stock:") == before


@each_api
def test_a_late_confirmation_does_nothing(new_stock, proxy, valkey):
    stock = new_stock(proxy.url)
    fill(stock)

    proxy.keeps_next = True
    with pytest.raises(OrderEnded):
        stock.confirm("new")
    stock.reserve({"chair": 2}, id="new")

    assert b"ENDED unknown" in proxy.deliver(valkey)
    assert stock.order("new").state == "reserved"


@pytest.mark.slow
def test_a_late_copy_of_a_change_that_was_made_does_nothing(new_stock, proxy, valkey):
    for name, (call, answer) in CHANGES.items():
        prefix = new_prefix()
        stock = new_stock(proxy.url, prefix=prefix)
        fill(stock)

        proxy.kept = b""
        proxy.keeps_next = True
        assert call(stock) == answer, name
        stock.take({"chair": 1}, customer="bob")
        before = contents(valkey, prefix)

        assert b"LATE" in proxy.deliver(valkey), name
        assert contents(valkey, prefix) == before, name


@each_api
def test_the_receipt_of_another_call_is_not_taken_for_the_answer(new_stock, proxy):
    """Behind a proxy with several connections to a server, the receipt may be read before it is written."""
    stale = b"%d DONE%b" % (10**14 - 1, b" 7" * len(MANY))
    for name in "add many", "take many", "change", "release", "cancel":
        call, answer = CHANGES[name]
        stock = new_stock(proxy.url, prefix=new_prefix())
        fill(stock)

        proxy.stale_reply = stale
        assert call(stock) == answer, name
        assert not proxy.stale_reply

    too_many = dict.fromkeys(MANY, 2000)
    for error, refused in (
        (OutOfStock, lambda: stock.take(too_many)),
        (OutOfStock, lambda: stock.reserve(too_many, id="new")),
        (OutOfStock, lambda: stock.change("open", too_many)),
        (OrderMismatch, lambda: stock.refund("other", too_many)),
    ):
        proxy.stale_reply = stale
        with pytest.raises(error):
            refused()


# ---- servers that refuse ----


@pytest.mark.timing
@each_api
def test_a_server_that_is_down_has_changed_nothing(new_stock, valkey):
    valkey.kill()
    with timing_check(OutcomeUnknown), pytest.raises(NodesUnavailable, match="stock:"):
        new_stock(node_timeout=0.2).take({"chair": 1})


@contextmanager
def demoted(node):
    with socket.socket() as silent:
        silent.bind((node.host, 0))
        raw(node, "REPLICAOF", *silent.getsockname())
        try:
            yield
        finally:
            raw(node, "REPLICAOF", "NO", "ONE")


REFUSALS = {
    "OOM": (SetupError, lambda node: configured(node, "maxmemory", 1)),
    "NOREPLICAS": (NodesUnavailable, lambda node: configured(node, "min-replicas-to-write", 1)),
    "READONLY": (NodesUnavailable, demoted),
}
GO_ON_WHEN_FULL = "confirm", "extend", "release", "cancel"  # see test_running_a_stock.py


@pytest.mark.slow
@pytest.mark.usefixtures("no_patience")
@pytest.mark.parametrize("code", REFUSALS)
def test_a_server_that_refuses_writes_has_changed_nothing(engine_kind, node, code):
    error, refusing = REFUSALS[code]
    stock = redbolt.Stock(node.url, engine=engine_kind, node_timeout=5)
    patient = redbolt.Stock(node.url, engine=engine_kind, node_timeout=5, replicas=1, replica_timeout=0.001)
    fill(stock)
    stock.extend("open", "15m")  # a usual confirmation needs its script to be loaded
    before = contents(node, "stock:")

    with refusing(node):
        for name, (call, _) in CHANGES.items():
            if code == "OOM" and name.startswith(GO_ON_WHEN_FULL):
                continue
            for one in stock, patient:
                with pytest.raises(error, match=code) as caught:
                    call(one)
                assert not isinstance(caught.value, OutcomeUnknown), name
            assert contents(node, "stock:") == before, name


@each_api
@pytest.mark.usefixtures("no_patience")
@pytest.mark.parametrize("cause", ["a write fails", "WAIT is not permitted"])
def test_one_refusal_does_not_prove_that_nothing_was_changed(new_stock, proxy, valkey, monkeypatch, cause):
    """The server is gone before a second copy can ask for the receipt."""
    monkeypatch.setattr(script_calls, "_RESOLVE_NS", 100_000_000)
    monkeypatch.setattr(script_calls, "_MIN_BACKOFF_NS", 100_000_000)
    raw(valkey, "ACL", "SETUSER", "hasty", "reset", "on", ">secret", "~*", "+@all", "-wait")
    url = proxy.url.replace("//", "//hasty:secret@")
    stock = new_stock(url, log="log") if cause == "a write fails" else new_stock(url, replicas=1)
    new_stock().add({"chair": 1})
    raw(valkey, "XADD", "log", f"{2**64 - 1}-{2**64 - 1}", "a", "b")

    proxy.last_words = b"exhausted" if cause == "a write fails" else b"'wait'"
    try:
        with pytest.raises(OutcomeUnknown):
            stock.add({"chair": 1})
    finally:
        raw(valkey, "ACL", "DELUSER", "hasty")
    assert raw(valkey, "GET", "stock:chair") == b"2"


def test_a_write_that_fails_is_not_reported_as_done(new_stock, valkey):
    raw(valkey, "XADD", "log", f"{2**64 - 1}-{2**64 - 1}", "a", "b")
    with pytest.raises(OutcomeUnknown, match=r"made in part.*exhausted") as caught:
        new_stock(log="log").add({"chair": 1})
    assert "safely" not in str(caught.value)
    assert raw(valkey, "GET", "stock:chair") == b"1"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_receipts_of_its_own(new_stock):
    stock = new_stock()
    fill(stock)
    if not (child := os.fork()):
        try:
            stock.take({"chair": 1})
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert stock.take({"chair": 2}) == {"chair": 40}
