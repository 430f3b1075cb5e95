"""How claims, transactions and the log of a stock are checked. `make history` records the history itself."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.long.history import stock_log
from tests.long.history.claims import (
    Claim,
    CriticalSection,
    Event,
    Removal,
    claims,
    non_increasing_fences,
    overlaps,
    unexplained_losses,
)
from tests.long.history.mutants import STOCK_MUTANTS
from tests.long.history.stock_calls import DONE, HOT_ARTICLES, LONG_TTL, MARKER_QUANTITY, Call
from tests.long.history.stock_log import Change, Replay, inconsistent_reads
from tests.long.history.stock_orders import non_linearizable_orders
from tests.long.history.stock_sums import count_mismatches
from tests.long.history.transaction_checks import Entry, ReportedOutcome, inconsistencies


def test_claims_that_follow_each_other() -> None:
    claims = [
        Claim("one", 3, 5, "b"),
        Claim("one", 1, 3, "a"),
        Claim("two", 1, 9, "c"),
        Claim("one", 5, 5, "d"),
    ]
    assert overlaps(claims) == []


def test_claims_that_overlap() -> None:
    """A long claim is also compared with those that begin after shorter ones have ended."""
    a, b, c, d = (
        Claim("one", start, end, who)
        for start, end, who in ((1, 10, "a"), (2, 3, "b"), (9, 12, "c"), (13, 14, "d"))
    )
    assert overlaps([d, c, b, a]) == [(a, b), (a, c)]


def test_an_empty_claim_overlaps_with_nothing() -> None:
    """A holder whose process was stopped may learn only afterwards that it acquired the lock."""
    assert overlaps([Claim("one", 1, 10, "a"), Claim("one", 5, 0, "b")]) == []


def test_what_is_claimed_by_a_log() -> None:
    """A claim lasts until the end of validity, or until the release or loss if that comes first."""
    log = [
        Event(1, "acquired", "one", "a", until=9),
        Event(3, "renewed", "one", "a", until=12),
        Event(5, "released", "one", "a"),
        Event(6, "acquired", "one", "b", until=9),
        Event(20, "lost", "one", "b"),
        Event(21, "released", "one", "b"),
        Event(22, "acquired", "one", "c", until=30),
    ]
    assert claims(log) == [Claim("one", 1, 5, "a"), Claim("one", 6, 9, "b"), Claim("one", 22, 30, "c")]


def test_transactions_that_agree_with_the_server() -> None:
    """What is unconfirmed, or whose caller was killed, may be there or not."""
    told = [
        ReportedOutcome("a", "written", 1),
        ReportedOutcome("b", "begun"),
        ReportedOutcome("c", "unconfirmed"),
        ReportedOutcome("d", "refused"),
        ReportedOutcome("e", "written", 3),
        ReportedOutcome("f", "begun"),
    ]
    assert inconsistencies(told, 3, {1: Entry("a", ""), 2: Entry("c", "a"), 3: Entry("e", "c")}) == []


@pytest.mark.parametrize(
    ("told", "entries", "wrong"),
    [
        ({"a": "written"}, {}, "a was told that it has written 1, and None is there"),
        ({"a": "refused"}, {1: ("a", "")}, "a was told that nothing was written, and 1 is there"),
        ({"a": "begun"}, {1: ("a", ""), 2: ("a", "a")}, "a has written 1 and 2"),
        ({"a": "written", "b": "begun"}, {1: ("a", ""), 2: ("b", "")}, "b has written 2 after '', and 'a'"),
        ({"a": "raised"}, {}, "a has raised after '' wrote 1, which was never committed"),
        ({"a": "overtaken"}, {}, "another sale was written while a held the lock"),
        ({"a": "contradicted"}, {}, "was_written() contradicts what a was told"),
        ({}, {1: ("a", "")}, "nobody has begun a"),
    ],
)
def test_transactions_that_do_not(
    told: dict[str, str], entries: dict[int, tuple[str, str]], wrong: str
) -> None:
    there = {number: Entry(*entry) for number, entry in entries.items()}
    (found,) = inconsistencies(
        [ReportedOutcome(name, what, 1) for name, what in told.items()], len(entries), there
    )
    assert wrong in found


def test_a_number_without_its_entry() -> None:
    assert inconsistencies([ReportedOutcome("a", "begun")], 2, {1: Entry("a", "")}) == [
        "the last number is 2, and there are 1 entries"
    ]


def test_fences_rise_for_each_name():
    first, second = Claim("a", 1, 2, "x", 7), Claim("a", 3, 4, "y", 8)
    repeated = Claim("a", 5, 6, "z", 8)
    assert non_increasing_fences([second, repeated, first, Claim("b", 7, 8, "w", 1)]) == [(second, repeated)]


def test_a_removal_explains_one_loss_of_its_name_and_time():
    first, second = CriticalSection("a", 10, 11, 14, 15, False), CriticalSection("a", 10, 16, 17, 18, False)
    removals = [Removal("a", 1, 2), Removal("a", 12, 13), Removal("b", 12, 13), Removal("a", 19, 20)]
    assert unexplained_losses([second, first], removals) == [second]


ONE = {"chair": 1}
ADD, TAKE = Change("add", "", {"chair": 9}), Change("take", "a", ONE)
RESERVE, CONFIRM = Change("reserve", "a", ONE, until=5), Change("confirm", "a", ONE)
EXPIRE, CANCEL = Change("expire", "", ONE, until=5), Change("cancel", "a", ONE)


def test_the_goods_of_a_log_add_up():
    """An extended reservation outlasts the expiry of another."""
    held = [Change("reserve", "b", {"chair": 2}, until=4), Change("extend", "b", {"chair": 2}, until=8)]
    replay = Replay([ADD, RESERVE, *held, EXPIRE, Change("take", "", {"chair": 3})])
    assert replay.violations == []
    assert (replay.available["chair"], replay.reserved("chair"), replay.sold["chair"]) == (4, 2, 3)


@pytest.mark.parametrize(
    ("changes", "wrong"),
    [
        ([TAKE, TAKE], "has take after take"),
        ([TAKE, CANCEL, CANCEL], "has cancel after cancel"),
        ([RESERVE, EXPIRE, CONFIRM], "has confirm after expire"),
        ([RESERVE, CONFIRM, EXPIRE], "1 of chair came back at 5, and 0 had expired"),
        ([Change("take", "", {"chair": 10})], "leaves -1 of chair"),
        ([Change("reserve", id, {"chair": 3}, "limited 1", 5) for id in "ab"], "gives its customer 6"),
        ([TAKE, Change("release", "a", ONE)], "has release after take"),
        ([TAKE, Change("change", "a", ONE)], "has change after take"),
        ([RESERVE, Change("refund", "a", ONE)], "has refund after reserve"),
        ([TAKE, Change("refund", "a", {"chair": 2})], "is of an order that holds {'chair': 1}"),
        ([RESERVE, Change("change", "a", {"chair": 10})], "leaves -1 of chair"),
        ([RESERVE, Change("set", "", {"chair": 4}, difference={"chair": -4})], "by {'chair': -5}"),
    ],
)
def test_changes_that_a_stock_must_not_make(changes, wrong):
    (found,) = Replay([ADD, *changes]).violations
    assert wrong in found


@pytest.mark.parametrize(
    ("outcome", "allowed"),
    [
        (DONE, [1]),
        ("OutOfStock", [0]),
        ("NodesUnavailable", [0]),
        ("OutcomeUnknown", [0, 1]),
        ("cancelled", [0, 1]),
        ("killed", [0, 1]),
    ],
)
def test_how_often_a_call_may_be_in_the_log(outcome, allowed):
    calls = [Call("add", "", ONE, outcome=outcome, result=ONE)]
    replays = [Replay([Change("add", "", ONE)] * times) for times in range(3)]
    assert [at for at in range(3) if not list(stock_log.inconsistencies(calls, replays[at]))] == allowed


@pytest.mark.parametrize(
    ("call", "wrong"),
    [
        (Call("reserve", "a", ONE, outcome=DONE, result={"chair": 7}), "other counts than the log"),
        (Call("confirm", "a", outcome="OrderEnded", result="expired"), "was told that it has expired"),
        (Call("cancel", "a", outcome=DONE, result=True), "is in the log 0 times"),
        (Call("extend", "a", outcome=DONE, end_index=1), "is in the log 0 times"),
    ],
)
def test_answers_that_the_log_contradicts(call, wrong):
    killed = [Call("add", "", ADD.cart), Call("reserve", "a", ONE), Call("confirm", "a", start_index=2)]
    (found,) = stock_log.inconsistencies([*killed, call], Replay([ADD, RESERVE, CONFIRM]))
    assert wrong in found


def test_a_reset_forgets_purchases_but_not_reservations():
    """The refund of an earlier purchase gives nothing back."""
    bought = Change("take", "a", {"chair": 3}, "limited 1")
    held = Change("reserve", "b", {"chair": 2}, "limited 1", 5)
    replay = Replay(
        [ADD, bought, held, Change("reset_limits", "", {}), Change("refund", "a", ONE, "limited 1")]
    )
    assert (replay.violations, replay.limit_usage("limited 1", "chair")) == ([], 2)


@pytest.mark.parametrize(("start_index", "allowed"), [(2, [0, 9]), (4, [9])])
def test_a_read_sees_each_change_that_has_ended_before_it(start_index, allowed):
    cart = {HOT_ARTICLES[0]: 9}
    add = Call("add", "a", cart, outcome=DONE, start_index=1, end_index=3)
    replay = Replay([Change("add", "a", cart)])
    reads = [
        Call("available", cart=cart, outcome=DONE, result=n, start_index=start_index, end_index=5)
        for n in range(12)
    ]
    assert [read.result for read in reads if not list(inconsistent_reads([add, read], replay))] == allowed


def told(event, outcome=DONE, result=None, **arguments):
    return Call(event, "a", outcome=outcome, result=result, **arguments)


def in_turn(*calls):
    return [replace(call, start_index=2 * at, end_index=2 * at + 1) for at, call in enumerate(calls)]


SOLD = told("take", cart={"chair": 2})
HELD = told("reserve", cart=ONE, ttl=LONG_TTL)
REFUNDED = told("refund", cart=ONE, refund="r")
EXPIRED = told("confirm", "OrderEnded", "expired")


@pytest.mark.parametrize(
    ("calls", "is_possible"),
    [
        ([SOLD, told("release", result=False), told("cancel", result=True)], True),
        ([SOLD, told("release", result=True)], False),
        ([SOLD, REFUNDED, REFUNDED, told("order", result=["a", "sold", ONE])], True),
        ([SOLD, REFUNDED, REFUNDED, told("order", result=["a", "cancelled", {}])], False),
        ([HELD, REFUNDED], False),
        ([HELD, EXPIRED], False),
        ([HELD, told("extend", "OutcomeUnknown", ttl=0.2), EXPIRED], True),
        ([HELD, told("extend", "NodesUnavailable", ttl=0.2), EXPIRED], False),
        (
            [
                HELD,
                told("change", "OutOfStock", cart=SOLD.cart),
                told("order", result=["a", "reserved", ONE]),
            ],
            True,
        ),
        ([HELD, told("change", cart=SOLD.cart), told("order", result=["a", "reserved", ONE])], False),
        ([told("take", "OutOfStock", cart=ONE), told("order", result=["a", "sold", ONE])], False),
        ([told("release", result=False), HELD], False),
        ([SOLD, replace(SOLD, result=ONE)], False),
    ],
)
def test_what_an_order_may_be_told(calls, is_possible):
    assert len(list(non_linearizable_orders(in_turn(*calls)))) == (0 if is_possible else 1)


def test_calls_that_overlap_may_take_effect_in_either_sequence():
    unknown = told("order", start_index=2, end_index=3)
    assert list(non_linearizable_orders([replace(SOLD, end_index=4), unknown])) == []
    assert list(non_linearizable_orders([replace(SOLD, end_index=1), unknown])) != []


@pytest.mark.parametrize(
    ("outcome", "allowed"), [(DONE, [1]), ("OutOfStock", [0]), ("OutcomeUnknown", [0, 1])]
)
def test_a_ticket_tells_how_often_a_sale_was_made(outcome, allowed):
    calls = [
        Call("add", "a", {HOT_ARTICLES[0]: 9, "ticket a": MARKER_QUANTITY}, outcome=DONE),
        Call("take", "", {HOT_ARTICLES[0]: 2, "ticket a": 1}, outcome=outcome),
    ]
    shelves = [{HOT_ARTICLES[0]: 9 - 2 * times, "ticket a": MARKER_QUANTITY - times} for times in range(3)]
    assert [at for at in range(3) if not list(count_mismatches(calls, shelves[at], {}))] == allowed
    assert list(count_mismatches(calls, shelves[allowed[0]], {HOT_ARTICLES[0]: 1})) != []


@pytest.mark.parametrize("name", STOCK_MUTANTS)
def test_each_mistake_of_a_stock_finds_its_place_in_the_scripts(name):
    """A mistake asserts that the text which it replaces is there."""
    assert list(STOCK_MUTANTS[name]())
